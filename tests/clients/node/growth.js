// Runs BullMQ for ../growth.py.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, QueueEvents, Worker } from "bullmq";

const options = { connection: { url: process.env.REDIS_URL } };
const queue = new Queue("growth", options);
const events = new QueueEvents("growth", options);
const worker = new Worker("growth", async (job) => job.data.number + 1, options);
for (const emitter of [queue, events, worker]) emitter.on("error", (error) => console.error("error:", error));
await events.waitUntilReady();

for (let number = 0; ; number++) {
  const job = await queue.add("increment", { number });
  assert.equal(await job.waitUntilFinished(events), number + 1);
  console.log("round done");
  await sleep(300);
}
