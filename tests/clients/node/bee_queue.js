// Tests delays, retries and events with Bee-Queue.
import assert from "node:assert/strict";
import Queue from "bee-queue";
import { fail, runId, url, waitUntil } from "./support.js";

const queue = new Queue(runId, { redis: { url }, activateDelayedJobs: true }).on("error", fail);
await queue.ready();
const results = [];
queue.on("job succeeded", (id, result) => results.push(result));
await queue.createJob({ number: 1 }).retries(1).save();
await queue.createJob({ number: 2 }).delayUntil(Date.now() + 300).save();
queue.process(async (job) => {
  if (job.options.retries > 0) throw new Error("first attempt");
  return job.data.number * 2;
});
await waitUntil(() => results.length === 2);
assert.deepEqual(results.sort(), [2, 4]);
assert.equal((await queue.checkHealth()).succeeded, 2);
process.exit(0);
