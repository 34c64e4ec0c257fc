// The BullMQ workload of the live import test. It adds and runs jobs on the source until a line arrives on its input, runs
// the rest on catstore, and fails unless every acknowledged job has completed there.
//
// Usage: node import_jobs.js SOURCE_PORT CATSTORE_PORT
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const [source, target] = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const ignore = () => {};
const recovery = { lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 5 };
const startWorker = (connection) =>
  new Worker("jobs", () => sleep(20), { connection, concurrency: 4, ...recovery }).on("error", ignore);

let isCutOver = false;
once(process.stdin, "data").then(() => (isCutOver = true));
const acknowledged = [];
const old = { queue: new Queue("jobs", { connection: source }).on("error", ignore), worker: startWorker(source) };
for (let number = 0; !isCutOver; number++) {
  const options = { jobId: `job-${number}`, delay: number % 10 ? 0 : 3000, priority: number % 3 };
  await old.queue.add("job", {}, options).then((job) => acknowledged.push(job.id), ignore);
  await sleep(10);
}

const queue = new Queue("jobs", { connection: target });
const unfinished = () => queue.getJobCountByTypes("waiting", "active", "delayed", "prioritized");
const moved = await unfinished();
startWorker(target);
while ((await unfinished()) > 0) await sleep(200);
const completed = new Set(await queue.getRanges(["completed"], 0, -1));
const lost = acknowledged.filter((id) => !completed.has(id)).length;
console.error(`${acknowledged.length} jobs were acknowledged, ${moved} finished on catstore, ${lost} were lost`);
process.exit(lost > 0 || moved === 0 ? 1 : 0);
