// The application of tests/machines/production.py: a BullMQ queue and a cache. It prints one event per line, and adds no
// jobs while the file `pause` exists.
//
// Usage: node production.js QUEUE_URL CACHE_URL
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const [queueUrl, cacheUrl] = process.argv.slice(2);
const report = (error) => console.log("error", error.message.replaceAll("\n", " "));
const connect = (url) => new Redis(url, { maxRetriesPerRequest: null }).on("error", report);

async function repeat(step) {
  for (let number = 0; ; number++) {
    await step(number).catch(report);
    await sleep(200);
  }
}

const recovery = { lockDuration: 10000, stalledInterval: 2000, maxStalledCount: 100, runRetryDelay: 1000 };
new Worker("jobs", () => sleep(20), { connection: connect(queueUrl), concurrency: 4, ...recovery })
  .on("completed", (job) => console.log("completed", job.id))
  .on("error", report);

const queue = new Queue("jobs", { connection: connect(queueUrl) }).on("error", report);
repeat(async (number) => {
  if (existsSync("pause")) return console.log("paused");
  // With a delay, some jobs are waiting during every step.
  const job = await queue.add("secret-job", {}, { jobId: randomUUID(), delay: number % 2 ? 10000 : 0 });
  console.log("added", job.id);
});

const cache = connect(cacheUrl);
repeat(async (number) => {
  const key = `secret-page:${number % 100}`;
  const value = randomUUID();
  await cache.set(key, value, "EX", 3600);
  console.log((await cache.get(key)) === value ? "hit" : "miss", key);
});
