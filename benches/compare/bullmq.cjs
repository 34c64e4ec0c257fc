// Usage: node bullmq.cjs PORT JOBS CONCURRENCY
// Adds the jobs and then processes them. Prints the seconds taken, the p99 latency of adding a job in milliseconds,
// and the CPU seconds used.

const { Queue, Worker } = require("../../target/bullmq/node_modules/bullmq");

const [port, jobs, concurrency] = process.argv.slice(2).map(Number);
const connection = { host: "127.0.0.1", port };

async function main() {
  const queue = new Queue(`bench-${process.pid}`, { connection });
  await queue.waitUntilReady();
  const [started, latencies] = [performance.now(), []];
  const cpu = process.cpuUsage();
  let added = 0;
  const produce = async () => {
    while (added++ < jobs) {
      const sent = performance.now();
      await queue.add("job", { number: added }, { removeOnComplete: true });
      latencies.push(performance.now() - sent);
    }
  };
  await Promise.all(Array.from({ length: concurrency }, produce));
  await new Promise((resolve, reject) => {
    let completed = 0;
    const worker = new Worker(queue.name, async () => {}, { connection, concurrency });
    worker.on("completed", () => ++completed === jobs && resolve()).on("error", reject);
  });
  latencies.sort((left, right) => left - right);
  const { user, system } = process.cpuUsage(cpu);
  console.log((performance.now() - started) / 1000, latencies[Math.floor(jobs * 0.99)], (user + system) / 1e6);
  process.exit(0);
}

main();
