// Utilities for the application tests. Each run uses unique names, because runs may share a server.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

export const url = process.env.REDIS_URL;
export const runId = randomUUID().slice(0, 8);

// Fails the test. Use this as an error listener, because some libraries only log unhandled errors.
export function fail(error) {
  console.error(error);
  process.exit(1);
}

export async function waitUntil(condition) {
  while (!(await condition())) await sleep(50);
}

setTimeout(() => fail("the test did not finish in time"), 120_000);
