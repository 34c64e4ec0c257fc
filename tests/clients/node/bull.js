// Tests delays, priorities, retries and cleaning with Bull.
import assert from "node:assert/strict";
import Queue from "bull";
import { fail, runId, url } from "./support.js";

const queue = new Queue(runId, url).on("error", fail);
const jobs = [
  await queue.add({ number: 1 }, { priority: 2 }),
  await queue.add({ number: 2 }, { delay: 300 }),
  await queue.add({ number: 3, flaky: true }, { attempts: 2 }),
];
queue.process(async (job) => {
  if (job.data.flaky && job.attemptsMade === 0) throw new Error("first attempt");
  return job.data.number * 2;
});
assert.deepEqual(await Promise.all(jobs.map((job) => job.finished())), [2, 4, 6]);
assert.equal((await queue.getJobCounts()).completed, 3);
await queue.obliterate();
process.exit(0);
