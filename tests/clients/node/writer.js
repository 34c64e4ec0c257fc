// The Node.js clients of writers.py, which describes their output.
//
// Usage: node writer.js ioredis|node-redis PORT...
import { setTimeout as sleep } from "node:timers/promises";

const [library, ...ports] = process.argv.slice(2);
const nodes = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
// Both libraries emit an error for each lost connection, and then reconnect.
const ignore = () => {};

async function connect() {
  if (library === "node-redis") {
    const { createCluster } = await import("redis");
    const rootNodes = nodes.map((socket) => ({ socket }));
    return createCluster({ rootNodes }).on("error", ignore).connect();
  }
  const { Cluster } = await import("ioredis");
  return new Cluster(nodes).on("error", ignore);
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
