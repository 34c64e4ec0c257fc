// A shop that ships its orders in the background with BullMQ, and caches its pages. All it knows of catstore is REDIS_URL.

import { randomUUID } from "node:crypto";
import { createServer } from "node:http";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

// BullMQ requires this option. All others have their defaults.
const redis = new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null });
const cache = new Redis(process.env.REDIS_URL, { db: 1 });

const queue = new Queue("orders", { connection: redis });
const worker = new Worker("orders", (job) => redis.sadd("shipped", job.id), {
  connection: redis,
  concurrency: 10,
  removeOnComplete: { count: 1000 },
});
for (const emitter of [redis, cache, queue, worker]) {
  emitter.on("error", (error) => console.error(error.message));
}

async function route(method, resource, name) {
  if (method === "POST" && resource === "orders") {
    // With an ID of its own, a job that ioredis sends again after a reconnection is not added twice.
    const job = await queue.add("ship", {}, { jobId: randomUUID() });
    return { id: job.id };
  }
  if (method === "GET" && resource === "orders") {
    return { shipped: name ? (await redis.sismember("shipped", name)) === 1 : await redis.scard("shipped") };
  }
  if (method === "GET" && resource === "pages" && name) {
    const cached = await cache.get(`page:${name}`);
    const page = cached ?? `${name}, as of ${new Date().toISOString()}`;
    if (!cached) await cache.set(`page:${name}`, page);
    return { page };
  }
  if (method === "DELETE" && resource === "pages") {
    return { flushed: await cache.flushdb() };
  }
}

const server = createServer(async (request, response) => {
  const [, resource, name] = request.url.split("/");
  try {
    const body = await route(request.method, resource, name);
    response.writeHead(body ? 200 : 404).end(`${JSON.stringify(body ?? { error: "not found" })}\n`);
  } catch (error) {
    response.writeHead(503).end(`${JSON.stringify({ error: error.message })}\n`);
  }
}).listen(8080);

process.on("SIGTERM", async () => {
  server.close();
  await worker.close();
  process.exit();
});
