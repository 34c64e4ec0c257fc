// The editor for a hash, list, set, sorted set or stream. It holds one page of elements at a time.

import {keyPath, metadataOf, request} from './api.js';
import {isEqual, label} from './bytes.js';
import {button, html, muted, runAction, setChildren, showMessage} from './dom.js';
import {applyEdit, runStep} from './edits.js';
import {formatNumber} from './format.js';
import {showDialog} from './forms.js';
import {Table} from './table.js';
import {TYPES} from './types.js';

const PAGE_LENGTH = 100;
/** A search reads this many elements at a time, and shows its matches after at most this many requests. */
const SEARCH_STEP = 1000;
const MAX_SEARCH_STEPS = 50;
const TYPING_DELAY_MS = 250;
const FIRST_PAGE = {cursor: null, index: 0};

const collator = new Intl.Collator('en', {numeric: true});

/** Returns whether any text in an item contains `text`, which is in lower case. */
const contains = (item, text) => typeof item === 'string' ? item.toLowerCase().includes(text)
  : Object.entries(item ?? {}).some(([name, part]) => name !== 'base64' && contains(part, text));

/** Returns an editor, as value.js defines it. */
export function collectionEditor(target, typeName, onChange) {
  const type = TYPES[typeName];
  const describe = row => `${type.noun} ${label(type.name(row.item), 60)}`;
  /** Where each page starts, from the first to the one that is shown. */
  let trail = [FIRST_PAGE];
  let nextStart = null, etag = null, typingTimer = null;
  /** Pages are loaded one at a time, so that a live update cannot undo the turn of a page. */
  let loading = Promise.resolve();

  function finish(message) {
    showMessage(message);
    onChange();
  }

  const add = () => showDialog({
    title: `Add ${type.noun}`, action: 'Add', fields: type.addFields(),
    async submit(...values) {
      if (await runStep(target, type.add(...values)) === '0') throw new Error(`this ${type.noun} already exists`);
      finish(`Added the ${type.noun}.`);
    },
  });

  function edit(row) {
    const field = type.editField(row.item), original = field.read();
    showDialog({
      title: `Edit ${describe(row)}`, action: 'Save', fields: [field],
      async submit(value) {
        if (isEqual(value, original)) return;
        await applyEdit(target, type.edit(row, value));
        finish(`Saved the ${type.noun}.`);
      },
    });
  }

  async function remove(row) {
    if (!confirm(`Remove ${describe(row)}?`)) return;
    const removal = type.remove(row);
    await (removal.step ? runStep(target, removal.step) : applyEdit(target, removal));
    finish(`Removed the ${type.noun}.`);
  }

  const actions = row => [type.edit && button('Edit', () => edit(row)), button('Remove', () => remove(row))];
  const table = new Table({
    name: 'Elements',
    id: row => row,
    empty: 'No elements on this page.',
    columns: [...type.columns, {title: 'Actions', kind: 'actions writes', cell: actions}],
  });
  const range = muted();
  const previous = button('Previous', () => turnTo(trail.slice(0, -1)));
  const next = button('Next', () => turnTo([...trail, nextStart]));

  const search = html('input', {type: 'search', placeholder: 'Search', 'aria-label': 'Search the elements', oninput() {
    clearTimeout(typingTimer);
    typingTimer = setTimeout(runAction, TYPING_DELAY_MS, () => turnTo([FIRST_PAGE]));
  }});

  /** Reads one page from `start`, or searches until it has enough rows. Also returns where it has stopped. */
  async function readRows(start, text, signal) {
    const rows = [];
    for (let end = start, step = 1; ; step++) {
      const query = `&limit=${text ? SEARCH_STEP : PAGE_LENGTH}${end.cursor ? `&cursor=${encodeURIComponent(end.cursor)}` : ''}`;
      const response = await request(keyPath(target) + query, {signal}), metadata = metadataOf(response);
      if (metadata.type !== typeName) throw new Error('the type of the key has changed');
      const page = await response.json();
      const read = page.items.map((item, offset) => ({item, index: end.index + offset}));
      rows.push(...read.filter(({item}) => !text || contains(item, text)));
      end = {cursor: page.cursor, index: end.index + read.length};
      if (!text || !end.cursor || rows.length >= PAGE_LENGTH || step === MAX_SEARCH_STEPS) {
        return {rows, end, length: page.length, etag: metadata.etag};
      }
    }
  }

  async function loadPage(newTrail, signal) {
    const start = newTrail.at(-1), text = search.value.toLowerCase();
    const {rows, end, length, etag: readEtag} = await readRows(start, text, signal);
    if (typeName === 'hash' || typeName === 'set') {
      rows.sort((a, b) => collator.compare(label(type.name(a.item)), label(type.name(b.item))));
    }
    trail = newTrail;
    etag = readEtag;
    nextStart = end;
    table.show(rows);
    previous.disabled = trail.length === 1;
    next.disabled = !end.cursor;
    pager.hidden = previous.disabled && next.disabled && !text;
    const [first, last, total] = [start.index + 1, end.index, length].map(formatNumber);
    const covered = end.index > start.index ? `${first}–${last} of ${total}` : '';
    setChildren(range, text ? `${formatNumber(rows.length)} found in ${covered}` : covered);
  }

  const enqueue = task => loading = loading.then(task, task);

  async function turnTo(newTrail) {
    await enqueue(() => loadPage(newTrail));
    table.element.scrollTop = 0;
  }

  const pager = html('div', {className: 'buttons'}, previous, next, range);
  return {
    element: html('div', {className: 'stack'}, search, table.element, pager),
    buttons: [button(`Add ${type.noun}`, add, 'primary writes')],
    etag: () => etag,
    isDirty: () => false,
    load: (_, signal) => enqueue(() => loadPage(trail, signal)),
  };
}
