// Tests strings, pipelines, transactions and scans with ioredis.
import assert from "node:assert/strict";
import { Redis } from "ioredis";

const [host, port] = process.env.CATSTORE_ADDRESS.split(":");
const client = new Redis(Number(port), host);
await client.flushdb();

assert.equal(await client.set("A", "happy"), "OK");
assert.equal(await client.get("A"), "happy");
assert.equal(await client.get("missing"), null);
const binaryValue = Buffer.from(Array.from({ length: 1 << 20 }, (_, index) => index % 256));
await client.set("bytes", binaryValue, "EX", 60);
assert.deepEqual(await client.getBuffer("bytes"), binaryValue);

// Concurrent commands on one connection must execute in order.
const numbers = await Promise.all(Array.from({ length: 1000 }, () => client.incr("counter")));
assert.deepEqual(numbers, Array.from({ length: 1000 }, (_, index) => index + 1));

const pipeline = client.pipeline();
for (let number = 0; number < 5000; number++) pipeline.set(`many:${number}`, number);
assert.ok((await pipeline.exec()).every(([error, reply]) => error === null && reply === "OK"));
const seen = new Set();
for await (const keys of client.scanStream({ match: "many:*" })) keys.forEach((key) => seen.add(key));
assert.equal(seen.size, 5000);

assert.deepEqual(await client.multi().set("B", 1).incr("B").get("B").exec(), [[null, "OK"], [null, 2], [null, "2"]]);
await assert.rejects(client.incr("A"), /ERR value is not an integer or out of range/);
await client.quit();
