// The editor for a hash, list, set, sorted set or stream. It holds one page of elements at a time.

import {keyPath, metadataOf, request} from './api.js';
import {isEqual, label} from './bytes.js';
import {button, html, muted, setChildren, showMessage} from './dom.js';
import {applyEdit, runStep} from './edits.js';
import {formatNumber} from './format.js';
import {showDialog} from './forms.js';
import {Table} from './table.js';
import {TYPES} from './types.js';

const PAGE_LENGTH = 100;

/** Returns an editor, as value.js defines it. */
export function collectionEditor(target, typeName, onChange) {
  const type = TYPES[typeName];
  const describe = row => `${type.noun} ${label(type.name(row.item), 60)}`;
  /** Where each page starts, from the first to the one that is shown. */
  let trail = [{cursor: null, index: 0}];
  let nextStart = null, etag = null;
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

  async function loadPage(newTrail, signal) {
    const {cursor, index} = newTrail.at(-1);
    const query = `&limit=${PAGE_LENGTH}${cursor ? `&cursor=${encodeURIComponent(cursor)}` : ''}`;
    const response = await request(keyPath(target) + query, {signal}), metadata = metadataOf(response);
    if (metadata.type !== typeName) throw new Error('the type of the key has changed');
    const page = await response.json(), end = index + page.items.length;
    trail = newTrail;
    etag = metadata.etag;
    nextStart = {cursor: page.cursor, index: end};
    table.show(page.items.map((item, offset) => ({item, index: index + offset})));
    previous.disabled = trail.length === 1;
    next.disabled = !page.cursor;
    pager.hidden = previous.disabled && next.disabled;
    const [first, last, total] = [index + 1, end, page.length].map(formatNumber);
    setChildren(range, end > index ? `${first}–${last} of ${total}` : '');
  }

  const enqueue = task => loading = loading.then(task, task);

  async function turnTo(newTrail) {
    await enqueue(() => loadPage(newTrail));
    table.element.scrollTop = 0;
  }

  const pager = html('div', {className: 'buttons'}, previous, next, range);
  return {
    element: html('div', {className: 'stack'}, table.element, pager),
    buttons: [button(`Add ${type.noun}`, add, 'primary writes')],
    etag: () => etag,
    isDirty: () => false,
    load: (_, signal) => enqueue(() => loadPage(trail, signal)),
  };
}
