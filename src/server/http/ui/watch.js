// Live updates. A watch only signals that something has changed. It is closed at the first event and reopened
// before the keys are read again, so no change is missed, and a busy cluster cannot flood the page with events.
// Like `fetch`, an `EventSource` sends the Basic credentials that the user entered for this page.

import {percentEncode} from './bytes.js';
import {poll, sleep} from './poll.js';

/** Minimum time between two updates. */
const MIN_INTERVAL_MS = 1000;
/** Maximum time between two updates. A watch is also silent if its node hangs or a group is down. */
const MAX_INTERVAL_MS = 10000;
const OPEN_TIMEOUT_MS = 1000;

/** Calls `update` now and after changes under `prefix`, until `signal` fires. It returns whether it succeeded. */
export function watch(signal, db, prefix, update) {
  let current = null;
  signal.addEventListener('abort', () => current?.close());
  poll(signal, MIN_INTERVAL_MS, async () => {
    const source = current = new EventSource(`${location.origin}/watch?db=${db}&prefix=${percentEncode(prefix)}`);
    const event = (...names) => new Promise(resolve => names.forEach(name => source.addEventListener(name, resolve)));
    const ended = event('put', 'delete', 'expire', 'evict', 'reset', 'error').then(() => source.close());
    const opened = await Promise.race([event('open'), ended, sleep(OPEN_TIMEOUT_MS)]);
    if (!signal.aborted && await update() && opened) await Promise.race([ended, sleep(MAX_INTERVAL_MS)]);
    source.close();
  });
}
