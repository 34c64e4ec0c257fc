// rate-limiter-flexible on ioredis. Each user sends three times its limit, in bursts over several seconds.
const Redis = require("ioredis");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const { record, recordError, repeat } = require("./events.cjs");

const LIMIT = 20;
const BURST = 3;
const storeClient = new Redis(process.env.REDIS_URL).on("error", recordError);
const limiter = new RateLimiterRedis({ storeClient, points: LIMIT, duration: 3600 });
let user = { sent: Infinity };

async function send() {
  user.sent++;
  try {
    await limiter.consume(user.name);
    if (++user.admitted > LIMIT) record("wrong", `${user.name} was admitted ${user.admitted} times`);
  } catch (refusal) {
    if (refusal instanceof Error) return recordError(refusal);
  }
  record("served");
}

repeat(async (name) => {
  if (user.sent >= 3 * LIMIT) user = { name, sent: 0, admitted: 0 };
  await Promise.all(Array.from({ length: BURST }, send));
});
