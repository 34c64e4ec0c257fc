// See ../applications.py.
const { appendFileSync, existsSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

function record(kind, detail = "") {
  appendFileSync(process.env.EVENTS, `${Date.now() / 1000} ${kind} ${String(detail).replaceAll("\n", " ")}\n`);
}

const recordError = (error) => record("error", error);

// Calls `step` with a new name five times a second.
async function repeat(step) {
  for (let number = 0; !existsSync("stop"); number++) {
    await step(`${process.pid}-${number}`).catch(recordError);
    await sleep(200);
  }
}

module.exports = { record, recordError, repeat, sleep };
