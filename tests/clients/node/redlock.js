// Tests acquiring, extending and releasing a lock with Redlock.
import assert from "node:assert/strict";
import Redis from "ioredis";
import Redlock from "redlock";
import { fail, runId, url } from "./support.js";

const redlock = new Redlock([new Redis(url)], { retryCount: 0 }).on("clientError", fail);
const acquire = () => redlock.acquire([`lock:${runId}`], 60_000);
const lock = await acquire();
await assert.rejects(acquire());
await (await lock.extend(60_000)).unlock();
await (await acquire()).unlock();
process.exit(0);
