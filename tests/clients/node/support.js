// Utilities for the application tests. They may run repeatedly on one server, so each run uses its own names.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

export const url = process.env.REDIS_URL;
export const runId = randomUUID().slice(0, 8);

// Some libraries only log the errors that nothing listens for.
export function fail(error) {
  console.error(error);
  process.exit(1);
}

export async function waitUntil(condition) {
  while (!(await condition())) await sleep(50);
}

setTimeout(() => fail("the test did not finish in time"), 120_000);
