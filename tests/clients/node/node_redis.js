// Tests strings, automatic pipelining, transactions and scans with node-redis.
import assert from "node:assert/strict";
import { createClient, WatchError } from "redis";

const client = await createClient({ url: `redis://${process.env.CATSTORE_ADDRESS}` }).connect();
await client.flushDb();

assert.equal(await client.set("A", "happy", { EX: 60 }), "OK");
assert.equal(await client.get("A"), "happy");
assert.equal(await client.get("missing"), null);
assert.equal(await client.set("A", "other", { NX: true }), null);

const numbers = await Promise.all(Array.from({ length: 1000 }, () => client.incr("counter")));
assert.deepEqual(numbers, Array.from({ length: 1000 }, (_, index) => index + 1));

await client.mSet(Object.fromEntries(Array.from({ length: 1000 }, (_, index) => [`many:${index}`, "x"])));
const seen = new Set();
for await (const keys of client.scanIterator({ MATCH: "many:*" })) keys.forEach((key) => seen.add(key));
assert.equal(seen.size, 1000);

assert.deepEqual(await client.multi().set("B", "1").incr("B").get("B").exec(), ["OK", 2, "2"]);
await client.watch("B");
await client.set("B", "3");
await assert.rejects(client.multi().set("B", "4").exec(), WatchError);
assert.equal(await client.get("B"), "3");
await client.close();
