// The Node.js clients of writers.py, which describes their output.
//
// Usage: node writer.js ioredis standalone|cluster PORT...
//        node writer.js node-redis cluster PORT...
import { setTimeout as sleep } from "node:timers/promises";

const [library, mode, ...ports] = process.argv.slice(2);
const nodes = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
// Both libraries emit an error for each lost connection, and then reconnect.
const ignore = () => {};

async function connect() {
  if (library === "node-redis") {
    const { createCluster } = await import("redis");
    const rootNodes = nodes.map((socket) => ({ socket }));
    return createCluster({ rootNodes }).on("error", ignore).connect();
  }
  const { Cluster, Redis } = await import("ioredis");
  return (mode === "cluster" ? new Cluster(nodes) : new Redis(nodes[0])).on("error", ignore);
}

const client = await connect();
process.stdin.resume();
for (let number = 0; !process.stdin.readableEnded; number++) {
  try {
    await client.incr(`${library}:${number}`);
    console.log("ok");
  } catch (error) {
    console.log(JSON.stringify(`${error.constructor.name}: ${error.message}`));
  }
  await sleep(50);
}
process.exit();
