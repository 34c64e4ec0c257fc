// The tree of prefixes in the key browser. A folder reads a limited number of pages of `/usage`, and says if there are more.

import {requestJson} from './api.js';
import {fromArray, isEqual, label, percentEncode, toArray} from './bytes.js';
import {badge, button, html, muted, setChildren, syncChildren} from './dom.js';
import {formatClock, formatNumber, formatSize, plural} from './format.js';

const ROWS_AT_A_TIME = 100;
/** A folder reads this many entries beyond its rows, so that keys do not hide the subfolders after them. */
const ENTRIES_AHEAD = 5000;
/** The number of largest keys in a page. A folder with no more keys than this shows them without subfolders. */
const LARGEST_KEYS = 10;
/** A folder with more keys, or more than one page, is too expensive to count again after every change. */
const MAX_LIVE_KEYS = 10000;

const collator = new Intl.Collator('en', {numeric: true});

function addPage(total, page) {
  const last = total.entries.at(-1);
  if (last && isEqual(last.name, page.entries[0]?.name)) {
    const {keys, bytes} = page.entries.shift();
    last.keys += keys;
    last.bytes += bytes;
  }
  total.entries.push(...page.entries);
  total.keys += page.keys;
  total.bytes += page.bytes;
  total.largest = [...total.largest, ...page.largest].sort((a, b) => b.bytes - a.bytes).slice(0, LARGEST_KEYS);
  total.after = page.after;
  total.pages += 1;
}

/** The keys with one prefix. */
export class Folder {
  #tree;
  #prefix;
  #list = html('ul');
  #note = muted();
  /** The subfolders that are open, by the JSON of their prefix. */
  #open = new Map();
  #rowLimit = ROWS_AT_A_TIME;
  /** The sum of the pages so far. Replacing it cancels the count that is under way. */
  #total = null;
  #isOutdated = true;
  element = html('div', {className: 'folder'}, this.#list, this.#note);

  /**
   * All folders share `tree`. It has the `query` of the database and the filters, a `signal` that stops counting, and the
   * functions `isSelected(key)`, `openKey(key)`, `refresh()` and `onProgress()`.
   */
  constructor(tree, prefix = '') {
    this.#tree = tree;
    this.#prefix = prefix;
  }

  /** The `keys`, `bytes` and `largest` keys, once all have been counted. */
  get summary() {
    return this.#total?.after === undefined ? this.#total : null;
  }

  get #isLarge() {
    return this.#total.pages > 1 || this.#total.keys > MAX_LIVE_KEYS || this.#total.isCounting;
  }

  get #needsPage() {
    return this.#total.after !== undefined && this.#total.entries.length <= this.#rowLimit + ENTRIES_AHEAD;
  }

  /** Updates this folder and the open ones in it. Pages after the first are read in the background. */
  async update(signal) {
    if (this.#isOutdated || !this.#isLarge && !this.#needsPage) {
      const page = await this.#readPage(undefined, signal);
      this.#isOutdated = false;
      this.#total = {keys: 0, bytes: 0, entries: [], largest: [], pages: 0, time: Date.now()};
      addPage(this.#total, page);
    }
    if (this.#needsPage && !this.#total.isCounting) this.#count(this.#total);
    this.#render();
    for (const folder of this.#open.values()) {
      if (this.element.contains(folder.element)) await folder.update(signal);
    }
  }

  /** Makes the next update count the innermost open folder with this key again, however large it is. */
  invalidate(key) {
    const bytes = toArray(key);
    const inner = [...this.#open.values()].find(folder => toArray(folder.#prefix).every((byte, at) => byte === bytes[at]));
    if (inner) inner.invalidate(key); else this.#isOutdated = true;
  }

  /** Stops counting. The folder must not be used afterwards. */
  close() {
    this.#total = null;
    for (const folder of this.#open.values()) folder.close();
  }

  #readPage(after, signal) {
    const cursor = after === undefined ? '' : `&after=${percentEncode(after)}`;
    return requestJson(`/usage?${this.#tree.query}&keys=true&prefix=${percentEncode(this.#prefix)}${cursor}`, {signal});
  }

  async #count(total) {
    const {signal} = this.#tree;
    total.isCounting = true;
    total.error = null;
    try {
      while (total === this.#total && this.#needsPage) {
        addPage(total, await this.#readPage(total.after, signal));
        this.#render();
      }
    } catch (error) {
      // The next update continues from here.
      if (!signal.aborted) total.error = error.message;
    }
    total.isCounting = false;
    this.#render();
  }

  #render() {
    if (!this.#total) return;
    const {keys, entries, largest} = this.#total;
    const foldersFirst = entries.toSorted((a, b) => Boolean(a.type) - Boolean(b.type));
    const rows = this.summary && keys <= LARGEST_KEYS ? [...largest] : foldersFirst.slice(0, this.#rowLimit);
    // A partial list stays in byte order, so that further rows follow at its end.
    if (this.summary && entries.length <= this.#rowLimit) rows.sort((a, b) => collator.compare(label(a.name), label(b.name)));
    rows.sort((a, b) => Boolean(a.type) - Boolean(b.type));
    syncChildren(this.#list, rows, {
      id: ({name, type}) => [name, type],
      create: entry => this.#createRow(entry),
      update: (row, entry) => this.#updateRow(row, entry),
    });
    setChildren(this.#note, ...this.#notes());
    this.#tree.onProgress();
  }

  #createRow({name, type}) {
    const rest = fromArray(toArray(name).subarray(toArray(this.#prefix).length)) || name;
    const item = button(html('code', {}, label(rest)), () => type ? this.#tree.openKey(name) : this.#toggle(name));
    item.title = label(name);
    item.append(type ? badge(type) : html('span', {className: 'muted count'}), html('span', {className: 'muted size'}));
    return html('li', {}, item);
  }

  #updateRow(row, {name, type, keys, bytes}) {
    const item = row.firstChild;
    setChildren(item.lastChild, formatSize(bytes));
    if (type) {
      item.setAttribute('aria-current', this.#tree.isSelected(name));
      return;
    }
    const folder = this.#open.get(JSON.stringify(name));
    setChildren(item.children[1], plural(keys, 'key'));
    item.setAttribute('aria-expanded', Boolean(folder));
    if (!folder) item.nextSibling?.remove(); else if (!item.nextSibling) row.append(folder.element);
  }

  #notes() {
    const {keys, entries, error, time} = this.#total;
    if (error) return [html('span', {className: 'error'}, `Incomplete: ${error}.`)];
    if (this.#needsPage) return [`Counting… ${plural(keys, 'key')} so far`];
    const action = (text, change) => button(text, () => {
      change();
      this.#tree.refresh();
    });
    const shown = `Incomplete: showing ${this.#rowLimit} of ${this.summary ? '' : 'at least '}${formatNumber(entries.length)} entries. `;
    return [
      keys ? null : 'No matching keys. ',
      entries.length > this.#rowLimit ? shown : null,
      this.summary ? null : `Use the filter for names after ${label(entries.at(-1).name, 40)}. `,
      entries.length > this.#rowLimit ? action('Load more', () => { this.#rowLimit += ROWS_AT_A_TIME; }) : null,
      ...this.#isLarge ? [`As of ${formatClock(time)}`, action('Refresh', () => { this.#isOutdated = true; })] : [],
    ];
  }

  #toggle(prefix) {
    const id = JSON.stringify(prefix);
    this.#open.get(id)?.close();
    if (!this.#open.delete(id)) this.#open.set(id, new Folder(this.#tree, prefix));
    this.#render();
    this.#tree.refresh();
  }
}
