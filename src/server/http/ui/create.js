// Creating keys, from a form or from files. `onCreate` is called with the target of each new key.

import {TRANSFER_TIMEOUT_MS, keyPath, request, stat} from './api.js';
import {isText, label, toArray} from './bytes.js';
import {html, showMessage} from './dom.js';
import {applyEdit} from './edits.js';
import {formatSize} from './format.js';
import {bytesField, choiceField, elementsOf, showDialog, ttlField, valuesOf} from './forms.js';
import {databaseName} from './session.js';
import {TYPES} from './types.js';

async function create(target, type, values, ttl) {
  if (target.key === '') throw new Error('the key must not be empty');
  const conflict = `key ${label(target.key)} already exists`;
  if (type !== 'string') {
    const steps = [TYPES[type].add(...values), ...ttl ? [['EXPIRE', ttl]] : []];
    await applyEdit(target, {check: ['EXISTS'], expected: '0', steps, conflict});
    return;
  }
  const [value] = values, path = keyPath(target) + (ttl ? `&ttl=${ttl}` : '');
  const headers = {'If-None-Match': '*', ...isText(value) && {'Content-Type': 'text/plain; charset=utf-8'}};
  await request(path, {method: 'PUT', headers, body: toArray(value)}).catch(error => {
    throw error.code === 'condition_failed' ? new Error(conflict) : error;
  });
}

export function showNewKeyDialog(db, prefix, onCreate) {
  const typeField = choiceField('Type', ['string', ...Object.keys(TYPES)]);
  let fields = [];
  const contents = {element: html('div', {className: 'stack'}), read: () => valuesOf(fields)};
  function showFields() {
    fields = TYPES[typeField.read()]?.addFields() ?? [bytesField('Value')];
    contents.element.replaceChildren(...elementsOf(fields));
  }
  typeField.element.addEventListener('change', showFields);
  showFields();
  showDialog({
    title: `New key in database ${databaseName(db)}`,
    action: 'Create',
    fields: [bytesField('Key', prefix, {rows: 1}), typeField, contents, ttlField()],
    async submit(key, type, values, ttl) {
      await create({db, key}, type, values, ttl);
      showMessage(`Created ${label(key)}.`);
      onCreate({db, key});
    },
  });
}

/** Stores each file under `prefix` followed by the file's name. */
export async function upload(db, prefix, files, onCreate) {
  for (const file of files) {
    const target = {db, key: prefix + file.name}, name = label(target.key);
    const existing = await stat(target);
    if (existing && !confirm(`Replace ${name}?`)) continue;
    showMessage(`Uploading ${name} (${formatSize(file.size)})…`, {isLasting: true});
    const condition = existing ? {'If-Match': existing.etag} : {'If-None-Match': '*'};
    const headers = {'Content-Type': file.type || 'application/octet-stream', ...condition};
    await request(keyPath(target), {method: 'PUT', headers, body: file, timeout: TRANSFER_TIMEOUT_MS});
    showMessage(`Uploaded ${name}.`);
    onCreate(target);
  }
}
