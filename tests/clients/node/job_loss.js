// The workload of tests/clients/job_loss.py. It adds jobs until enough are acknowledged, waits for the queue to
// empty, and prints the counts as JSON.
//
// Usage: node job_loss.js bullmq|blmove JOBS nodes|sentinels PORT...
//        node job_loss.js bullmq|blmove JOBS sentinel-hosts HOST...      for tests/machines/sentinel.py
import { once } from "node:events";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const PRODUCERS = 20;
const CONSUMERS = 16;
// Limits the rate to 500 jobs per second, so that a fast server sees as many failures as a slow one.
const PRODUCER_INTERVAL_MS = 40;

const [kind, jobCount, discovery, ...ports] = process.argv.slice(2);
const acknowledged = new Set();
const runs = new Map();
const errors = new Map();

const run = (id) => void runs.set(id, (runs.get(id) ?? 0) + 1);
function recordError(error) {
  const message = error.message.replace(/\d+/g, "N").slice(0, 120);
  errors.set(message, (errors.get(message) ?? 0) + 1);
}
async function backOff(error) {
  recordError(error);
  await sleep(100);
}

// Starts a round-robin TCP load balancer, so that clients also lose their connections when a node is killed.
async function balance() {
  let next = 0;
  const server = net.createServer({ noDelay: true }, (client) => {
    const node = net.connect({ host: "127.0.0.1", port: Number(ports[next++ % ports.length]), noDelay: true });
    client.pipe(node).pipe(client);
    node.on("error", () => client.destroy());
    client.on("error", () => node.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return { host: "127.0.0.1", port: server.address().port };
}

const discover = {
  nodes: balance,
  sentinels: () => ({ sentinels: ports.map((port) => ({ host: "127.0.0.1", port: Number(port) })), name: "primary" }),
  // The settings that docs/job-queues.md recommends.
  "sentinel-hosts": () => ({
    sentinels: ports.map((host) => ({ host, port: 26379 })),
    name: "mymaster",
    failoverDetector: true,
    connectTimeout: 500,
    sentinelCommandTimeout: 500,
  }),
};
const connection = {
  ...(await discover[discovery]()),
  db: 1,
  maxRetriesPerRequest: null,
  retryStrategy: () => 100,
  sentinelRetryStrategy: () => 100,
};

async function bullmq() {
  const queue = new Queue("jobs", { connection }).on("error", recordError);
  // A job that is interrupted by a failover stalls, and runs again when its lock expires. The default timers
  // would add a minute to the experiment.
  const recovery = { lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 5, runRetryDelay: 500 };
  const worker = new Worker("jobs", async (job) => run(job.id), { connection, concurrency: CONSUMERS, ...recovery });
  await worker.on("error", recordError).waitUntilReady();
  return {
    add: (id) => queue.add("job", {}, { jobId: id }),
    remaining: () => queue.getJobCountByTypes("waiting", "active"),
    completed: () => queue.getRanges(["completed"], 0, -1),
    describe: async (id) => `${await queue.getJobState(id)}: ${(await queue.getJob(id))?.failedReason}`,
  };
}

// The "reliable queue" pattern from the documentation of LMOVE.
async function blmove() {
  const connect = () => new Redis(connection).on("error", recordError);
  async function execute(transaction) {
    const replies = await transaction.exec();
    return replies.map(([error, reply]) => {
      if (error) throw error;
      return reply;
    });
  }
  async function consume(client, processing) {
    const id = await client.blmove("jobs", processing, "RIGHT", "LEFT", 1);
    if (id === null) {
      // A job stays in this list if a reply was lost or the job could not be marked as completed.
      while (await client.lmove(processing, "jobs", "RIGHT", "LEFT"));
    } else {
      run(id);
      await execute(client.multi().sadd("completed", id).lrem(processing, 1, id));
    }
  }
  const lists = Array.from({ length: CONSUMERS }, (_, index) => `processing:${index}`);
  lists.forEach(async (processing) => {
    const client = connect();
    for (;;) await consume(client, processing).catch(backOff);
  });
  const client = connect();
  return {
    add: (id) => client.lpush("jobs", id),
    async remaining() {
      const lengths = await execute(client.multi(["jobs", ...lists].map((list) => ["llen", list])));
      return lengths.reduce((sum, length) => sum + length);
    },
    completed: () => client.smembers("completed"),
  };
}

async function retry(operation) {
  for (;;) {
    try {
      return await operation();
    } catch (error) {
      await backOff(error);
    }
  }
}

const queue = await { bullmq, blmove }[kind]();
if (discovery === "sentinel-hosts") console.log("started");
let [unclaimed, nextId, outage, lastAcknowledged] = [Number(jobCount), 0, 0, performance.now()];
async function produce() {
  while (unclaimed-- > 0) {
    const pause = sleep(PRODUCER_INTERVAL_MS);
    // If adding a job fails, retry with a new ID, so that a retry cannot hide a lost write.
    await retry(async () => {
      const id = `job-${nextId++}`;
      await queue.add(id);
      acknowledged.add(id);
      [outage, lastAcknowledged] = [Math.max(outage, performance.now() - lastAcknowledged), performance.now()];
    });
    await pause;
  }
}
await Promise.all(Array.from({ length: PRODUCERS }, produce));
while ((await retry(queue.remaining)) > 0) await sleep(200);

const completed = new Set(await retry(queue.completed));
for (const id of [...acknowledged].filter((id) => queue.describe && !completed.has(id))) {
  recordError({ message: `unrecorded job, ${await retry(() => queue.describe(id))}` });
}
const count = (predicate) => [...acknowledged].filter(predicate).length;
const result = {
  acknowledged: acknowledged.size,
  lost: count((id) => !runs.has(id)),
  unrecorded: count((id) => !completed.has(id)),
  repeated: count((id) => runs.get(id) > 1),
  outage: outage / 1000,
  errors: Object.fromEntries(errors),
};
process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit(0));
