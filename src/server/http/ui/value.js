// The pane that shows one key: its metadata, an editor for its type, and the actions that all types have.
//
// An "editor" has an `element`, its own `buttons`, and three functions: `load` reads and shows the value, `etag`
// returns the version that is shown, and `isDirty` returns whether loading would discard the user's work.

import {keyPath, request, requestJson, stat} from './api.js';
import {isEqual, label, percentEncode} from './bytes.js';
import {collectionEditor} from './collection.js';
import {badge, button, html, muted, setChildren, showMessage} from './dom.js';
import {runStep} from './edits.js';
import {formatSize, formatTime, plural} from './format.js';
import {bytesField, showDialog, ttlField} from './forms.js';
import {stringEditor} from './string.js';

/** Returns the size that the list shows, which includes the name and the content type, or undefined. */
async function totalSize({db, key}, signal) {
  const path = `/usage?db=${db}&keys=true&limit=1&prefix=${percentEncode(key)}`;
  const {entries = []} = await requestJson(path, {signal}).catch(() => ({}));
  return entries.find(entry => entry.type && isEqual(entry.name, key))?.bytes;
}

function describe({type, length, size, contentType, encoding, etag, modified, ttlMs}, total) {
  const sizes = [formatSize(size), formatSize(total ?? size)];
  return [
    ...type === 'string' ? [contentType, encoding] : [plural(length, 'element')],
    sizes[0] === sizes[1] ? sizes[0] : `${sizes[0]} (${sizes[1]} with its name and metadata)`,
    `version ${etag.replaceAll('"', '')}`,
    `modified ${formatTime(modified)}`,
    ttlMs === null ? 'never expires' : `expires ${formatTime(Date.now() + ttlMs)}`,
  ].filter(Boolean).join(' · ');
}

export class ValuePane {
  #onChange;
  #summary = muted('Loading…');
  #outdated = html('p', {className: 'notice', role: 'alert'});
  #body = html('div', {className: 'stack'});
  #type = null;
  #editor = null;

  /** `link` is the address of this pane. `onChange` is called after the user has changed the key, with its new name if any. */
  constructor(target, link, onChange) {
    this.target = target;
    this.#onChange = onChange;
    this.elements = [html('h3', {}, html('a', {href: link, title: 'Link to this key'}, label(target.key, Infinity))),
      this.#summary, this.#outdated, this.#body];
  }

  /** Reloads the value if it has changed, unless that would discard the user's work. */
  async update(signal) {
    const metadata = await stat(this.target, signal);
    if (metadata?.etag !== this.#editor?.etag() && this.#editor?.isDirty()) {
      setChildren(this.#outdated,
        metadata ? 'This key has changed. Select it again to load the current value.' : 'This key no longer exists.');
      return;
    }
    setChildren(this.#outdated);
    if (!metadata) {
      this.#type = this.#editor = null;
      setChildren(this.#summary, 'This key no longer exists.');
      setChildren(this.#body);
      return;
    }
    if (metadata.type !== this.#type) await this.#openEditor(metadata, signal);
    else if (metadata.etag !== this.#editor.etag()) await this.#editor.load(metadata, signal);
    setChildren(this.#summary, badge(metadata.type), ' ', describe(metadata, await totalSize(this.target, signal)));
  }

  async #openEditor(metadata, signal) {
    const editor = metadata.type === 'string'
      ? stringEditor(this.target, this.#onChange) : collectionEditor(this.target, metadata.type, this.#onChange);
    await editor.load(metadata, signal);
    this.#type = metadata.type;
    this.#editor = editor;
    this.#body.replaceChildren(editor.element, html('div', {className: 'buttons'}, ...editor.buttons,
      button('Set TTL', () => this.#editTtl(), 'writes'), button('Rename', () => this.#rename(), 'writes'),
      button('Delete', () => this.#delete(), 'error writes')));
  }

  async #editTtl() {
    // A new TTL is a new version, over which the text could no longer be saved.
    if (this.#editor.isDirty()) throw new Error('save the value first');
    const {ttlMs} = await stat(this.target) ?? {};
    const submit = async seconds => {
      const reply = await runStep(this.target, seconds ? ['EXPIRE', seconds] : ['PERSIST']);
      if (seconds && reply === '0') throw new Error('this key no longer exists');
      showMessage(seconds ? 'Set the TTL.' : 'Removed the TTL.');
      this.#onChange();
    };
    showDialog({title: 'Set TTL', action: 'Save', fields: [ttlField(ttlMs ? Math.ceil(ttlMs / 1000) : '')], submit});
  }

  #rename() {
    if (this.#editor.isDirty()) throw new Error('save the value first');
    const submit = async key => {
      if (key === '') throw new Error('the key must not be empty');
      if (isEqual(key, this.target.key)) return;
      if (await runStep(this.target, ['RENAMENX', key]) === '0') {
        if (!confirm(`Replace ${label(key)}?`)) throw new Error(`key ${label(key)} already exists`);
        await runStep(this.target, ['RENAME', key]);
      }
      showMessage(`Renamed to ${label(key)}.`);
      this.#onChange(key);
    };
    showDialog({title: 'Rename', action: 'Rename', fields: [bytesField('New key', this.target.key, {rows: 1})], submit});
  }

  async #delete() {
    const name = label(this.target.key), send = headers => request(keyPath(this.target), {method: 'DELETE', headers});
    if (!confirm(`Delete ${name}?`)) return;
    try {
      await send({'If-Match': this.#editor.etag()});
    } catch (error) {
      if (error.code !== 'condition_failed') throw error;
      // Otherwise a key that changes all the time could never be deleted.
      if (!confirm(`${name} was modified by another client. Delete it anyway?`)) return;
      await send({});
    }
    showMessage(`Deleted ${name}.`);
    this.#onChange();
  }
}
