// Tests delays, priorities, retries, a flow with a large result, events and worker listing with BullMQ.
import assert from "node:assert/strict";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import { fail, runId, url, waitUntil } from "./support.js";

const options = { connection: { url } };
const queue = new Queue(runId, options).on("error", fail);
const jobs = [
  await queue.add("double", 2),
  await queue.add("double", 3, { delay: 500 }),
  await queue.add("double", 4, { priority: 2 }),
  await queue.add("flaky", 5, { attempts: 2, backoff: 100 }),
];

const results = new Map();
new QueueEvents(runId, { ...options, lastEventId: "0" })
  .on("error", fail)
  .on("completed", (event) => results.set(event.jobId, event.returnvalue));
async function run(job) {
  if (job.name === "flaky" && job.attemptsMade === 0) throw new Error("first attempt");
  await job.updateProgress(50);
  if (job.name === "large") return "x".repeat(job.data);
  return job.name === "parent" ? Object.values(await job.getChildrenValues())[0].length : job.data * 2;
}
const worker = new Worker(runId, run, { ...options, removeOnComplete: { count: 3 } }).on("error", fail);

const children = [{ name: "large", queueName: runId, data: 50 << 20 }];
jobs.push((await new FlowProducer(options).add({ name: "parent", queueName: runId, children })).job);
await waitUntil(() => jobs.every((job) => results.has(job.id)));
assert.deepEqual(jobs.map((job) => results.get(job.id)), [4, 6, 8, 10, 50 << 20]);
assert.equal((await queue.getJobCounts()).completed, 3);
assert.deepEqual((await queue.getWorkers()).map((entry) => entry.name), [runId]);

await worker.close();
await queue.obliterate();
process.exit(0);
