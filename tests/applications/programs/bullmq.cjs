// A BullMQ queue whose jobs report their progress. With the argument `work`, it is the worker.
const { Queue, Worker } = require("bullmq");
const { record, recordError, repeat, sleep } = require("./events.cjs");

const options = { connection: { url: process.env.REDIS_URL } };

async function run(job) {
  for (const percent of [50, 100]) {
    await sleep(10);
    await job.updateProgress(percent);
  }
  record("ran", job.name);
}

if (process.argv[2] === "work") {
  new Worker("jobs", run, options).on("error", recordError).on("failed", (_, error) => recordError(error));
} else {
  const queue = new Queue("jobs", options).on("error", recordError);
  repeat(async (name) => {
    await queue.add(`job-${name}`, {});
    record("accepted", `job-${name}`);
  });
}
