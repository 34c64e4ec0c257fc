// What distinguishes the types of collections. See edits.js for steps and edits. Each type has:
//
// - `noun`, `name` and `columns`, which present a row: {item, index}, with an item from `GET /kv/KEY`.
// - `addFields` and `add`, which turns their values into a step. The step returns 0 if the element exists.
// - `editField` and `edit`, which turns a row and the new value into an edit. Stream entries cannot be changed.
// - `remove`, which turns a row into an edit, or into a `step` if there is nothing to check.

import {label} from './bytes.js';
import {button, html} from './dom.js';
import {runStep} from './edits.js';
import {formatTime} from './format.js';
import {bytesField, choiceField, elementsOf, textField, valuesOf} from './forms.js';
import {formatJson, isJson} from './json.js';

/** Longer elements are truncated in the table. */
const MAX_ELEMENT_CHARS = 1000;
const MAX_ENTRY_FIELDS = 50;

function code(bytes) {
  // Invisible characters are shown as escapes.
  const isPlain = isJson(bytes) && bytes.length <= MAX_ELEMENT_CHARS && !/\p{C}/u.test(bytes);
  if (!isPlain) return html('code', {}, label(bytes, MAX_ELEMENT_CHARS));
  return html('code', {}, formatJson(bytes));
}

const bytesColumn = (title, select) => ({title, kind: 'text', cell: ({item}) => code(select(item))});
const fieldAndValue = rows => [bytesField('Field', '', {rows: 1}), bytesField('Value', '', {rows})];

const hashEdit = ({field, value}, step) => ({check: ['HGET', field], expected: value, steps: [step]});
const scoreEdit = ({member, score}, step) => ({check: ['ZSCORE', member], expected: score, steps: [step]});
const listEdit = ({item, index}, value, ...steps) =>
  ({check: ['LINDEX', String(index)], expected: item, steps: [['LSET', String(index), value], ...steps]});

/** Redis removes list elements only by value, so the element is first replaced with a unique one. */
function removeFromList(row) {
  const marker = `removed-${crypto.getRandomValues(new Uint32Array(4)).join('-')}`;
  async function withoutScript(target) {
    for (const direction of ['1', '-1']) {
      const index = await runStep(target, ['LPOS', row.item, 'RANK', direction]);
      if (index === String(row.index)) return [['LREM', direction, row.item]];
    }
    throw new Error('with --no-scripts, only the first or the last of several equal elements can be removed');
  }
  return {...listEdit(row, marker, ['LREM', '1', marker]), withoutScript};
}

/** A form field for any number of a stream entry's fields and values. */
function pairsField() {
  const fields = fieldAndValue(2);
  const more = html('div', {}, button('Another field', () => {
    const pair = fieldAndValue(2);
    fields.push(...pair);
    more.before(...elementsOf(pair));
  }));
  return {element: html('div', {className: 'stack'}, ...elementsOf(fields), more), read: () => valuesOf(fields)};
}

const entryCell = ({item: {fields}}) => [
  ...fields.slice(0, MAX_ENTRY_FIELDS).map(([field, value]) => html('p', {}, code(field), ': ', code(value))),
  fields.length > MAX_ENTRY_FIELDS ? `and ${fields.length - MAX_ENTRY_FIELDS} more` : null,
];

export const TYPES = {
  hash: {
    noun: 'field',
    columns: [
      bytesColumn('Field', item => item.field),
      bytesColumn('Value', item => item.value),
      {title: 'Expires', cell: ({item}) => item.expires_at_ms ? formatTime(item.expires_at_ms) : ''},
    ],
    name: item => item.field,
    addFields: () => fieldAndValue(4),
    add: (field, value) => ['HSETNX', field, value],
    editField: item => bytesField('Value', item.value, {rows: 8}),
    edit: ({item}, value) => hashEdit(item, ['HSETEX', 'KEEPTTL', 'FIELDS', '1', item.field, value]),
    remove: ({item}) => hashEdit(item, ['HDEL', item.field]),
  },
  list: {
    noun: 'element',
    columns: [{title: 'Index', kind: 'number', cell: row => row.index}, bytesColumn('Value', item => item)],
    name: item => item,
    addFields: () => [bytesField('Value'), choiceField('Position', ['last', 'first'])],
    add: (value, position) => [position === 'first' ? 'LPUSH' : 'RPUSH', value],
    editField: item => bytesField('Value', item, {rows: 8}),
    edit: listEdit,
    remove: removeFromList,
  },
  set: {
    noun: 'member',
    columns: [bytesColumn('Member', item => item)],
    name: item => item,
    addFields: () => [bytesField('Member')],
    add: member => ['SADD', member],
    editField: item => bytesField('Member', item),
    // Adding first keeps the key, and so its TTL, if this is the only member.
    edit: ({item}, member) => ({check: ['SISMEMBER', item], expected: '1', steps: [['SADD', member], ['SREM', item]]}),
    remove: ({item}) => ({step: ['SREM', item]}),
  },
  zset: {
    noun: 'member',
    columns: [
      {title: 'Score', kind: 'number', cell: row => row.item.score},
      bytesColumn('Member', item => item.member),
    ],
    name: item => item.member,
    addFields: () => [bytesField('Member'), textField('Score', '0')],
    add: (member, score) => ['ZADD', 'NX', score, member],
    editField: item => textField('Score', item.score),
    edit: ({item}, score) => scoreEdit(item, ['ZADD', 'XX', score, item.member]),
    remove: ({item}) => scoreEdit(item, ['ZREM', item.member]),
  },
  stream: {
    noun: 'entry',
    columns: [
      {title: 'ID', kind: 'number', cell: row => row.item.id},
      {title: 'Fields', kind: 'text', cell: entryCell},
    ],
    name: item => item.id,
    addFields: () => [textField('ID', '*', {required: true, pattern: '\\*|\\d+(-(\\d+|\\*))?'}), pairsField()],
    add: (id, pairs) => ['XADD', id, ...pairs],
    remove: ({item}) => ({step: ['XDEL', item.id]}),
  },
};
