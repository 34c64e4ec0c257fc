// Periodic updates. Each view polls with an AbortSignal that fires when the view or the browser tab is hidden.

import {byId, html, setChildren} from './dom.js';
import {formatTime} from './format.js';

/** An update that takes longer than this marks its panel as stale. */
const OVERDUE_MS = 4000;

export const sleep = millis => new Promise(resolve => setTimeout(resolve, millis));

/** Repeats `task` until `signal` fires. Runs never overlap, so slow ones do not pile up. */
export async function poll(signal, intervalMs, task) {
  while (!signal.aborted) await Promise.all([task(), sleep(intervalMs)]);
}

/** An element with data from the cluster. It is dimmed, under an explanation, unless its data is current. */
export class Panel {
  #element;
  #notice = html('p', {className: 'notice', role: 'alert'});
  #updated = null;

  constructor(id) {
    this.#element = byId(id);
    this.#element.before(this.#notice);
  }

  /** Runs `task`, which loads and shows the data, and returns whether it succeeded. */
  async update(signal, task) {
    const timer = setTimeout(() => {
      if (!this.#notice.textContent) this.#warn('The cluster is slow to reply.');
    }, OVERDUE_MS);
    try {
      await task();
      signal.throwIfAborted();
      this.reset();
      this.#updated = Date.now();
      return true;
    } catch (error) {
      if (!signal.aborted) this.#warn(`Cannot update: ${error.message}.`);
      return false;
    } finally {
      clearTimeout(timer);
    }
  }

  poll(signal, intervalMs, task) {
    this.dim();
    poll(signal, intervalMs, () => this.update(signal, task));
  }

  dim() {
    this.#element.classList.add('stale');
  }

  reset() {
    this.#updated = null;
    this.#element.classList.remove('stale');
    setChildren(this.#notice);
  }

  #warn(reason) {
    this.dim();
    setChildren(this.#notice, reason, this.#updated && ` The data below is from ${formatTime(this.#updated)}.`);
  }
}

/** Says which nodes a report on the whole cluster leaves out. */
export function showMissing(id, nodes) {
  setChildren(byId(id), nodes.length ? `Incomplete: no current data from ${nodes.join(', ')}.` : '');
}
