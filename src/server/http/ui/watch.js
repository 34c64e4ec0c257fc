// Live updates. A watch only signals that something has changed. It is closed at the first event and reopened
// before the keys are read again, so no change is missed, and a busy cluster cannot flood the page with events.
// It uses `fetch`, because an `EventSource` cannot send a token.

import {TRANSFER_TIMEOUT_MS, request} from './api.js';
import {percentEncode} from './bytes.js';
import {poll, sleep} from './poll.js';

/** Minimum time between two updates. */
const MIN_INTERVAL_MS = 1000;
/** Maximum time between two updates. A watch is also silent if its node hangs or a group is down. */
const MAX_INTERVAL_MS = 10000;
const OPEN_TIMEOUT_MS = 1000;
const CHANGE = /^event: (put|delete|expire|evict|reset)$/m;

/** Resolves at the first change in a stream of events, or at its end. */
async function firstChange(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let lastLine = '';
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const text = lastLine + part.value;
    if (CHANGE.test(text)) return;
    lastLine = text.slice(text.lastIndexOf('\n') + 1);
  }
}

/** Calls `update` now and after changes under `prefix`, until `signal` fires. It returns whether it succeeded. */
export function watch(signal, db, prefix, update) {
  poll(signal, MIN_INTERVAL_MS, async () => {
    const controller = new AbortController(), close = () => controller.abort();
    const options = {signal: AbortSignal.any([signal, controller.signal]), timeout: TRANSFER_TIMEOUT_MS};
    const response = request(`/watch?db=${db}&prefix=${percentEncode(prefix)}`, options);
    const ended = response.then(firstChange).then(close, close);
    const opened = await Promise.race([response.catch(() => null), sleep(OPEN_TIMEOUT_MS)]);
    if (!signal.aborted && await update() && opened) await Promise.race([ended, sleep(MAX_INTERVAL_MS)]);
    close();
  });
}
