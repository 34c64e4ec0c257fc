// Tests that rate-limiter-flexible admits exactly five of ten concurrent requests.
import assert from "node:assert/strict";
import Redis from "ioredis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { runId, url } from "./support.js";

const limiter = new RateLimiterRedis({ storeClient: new Redis(url), points: 5, duration: 600 });
const results = await Promise.allSettled(Array.from({ length: 10 }, () => limiter.consume(runId)));
assert.equal(results.filter((result) => result.status === "fulfilled").length, 5);
assert.equal((await limiter.get(runId)).consumedPoints, 10);
process.exit(0);
