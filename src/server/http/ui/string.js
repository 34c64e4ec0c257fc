// The editor for a string, which it shows as an image, editable text, read-only text or a hex dump.

import {TRANSFER_TIMEOUT_MS, keyPath, metadataOf, request, stat} from './api.js';
import {fromArray, hexDump, isEqual, isText, label, toArray} from './bytes.js';
import {button, html, muted, showMessage} from './dom.js';
import {formatSize} from './format.js';
import {bytesField} from './forms.js';
import {compactJson, formatJson, isJson} from './json.js';
import {session} from './session.js';

/** Longer values are truncated in the preview, but can still be downloaded. */
const MAX_PREVIEW_BYTES = 1 << 20;
const MAX_EDITABLE_BINARY_BYTES = 64 << 10;
const MAX_IMAGE_BYTES = 32 << 20;

async function download(target) {
  const response = await request(keyPath(target), {timeout: TRANSFER_TIMEOUT_MS});
  const url = URL.createObjectURL(await response.blob());
  html('a', {href: url, download: label(target.key)}).click();
  setTimeout(() => URL.revokeObjectURL(url), 60000);
}

/** Returns the `etag` that was read, the elements of a `preview`, and the `editable` bytes if there are any. */
async function readValue(target, {size, contentType, encoding, etag: knownEtag}, signal) {
  const isImage = /^image\//.test(contentType) && size < MAX_IMAGE_BYTES;
  const isPartial = size > MAX_PREVIEW_BYTES && !isImage;
  // The browser cannot decompress a partial response.
  if (isPartial && encoding) return {etag: knownEtag, preview: [muted('This value is too large to preview.')]};
  const headers = isPartial ? {Range: `bytes=0-${MAX_PREVIEW_BYTES - 1}`} : {};
  const response = await request(keyPath(target), {headers, signal}), {type, etag} = metadataOf(response);
  if (type !== 'string') throw new Error('the type of the key has changed');
  const blob = await response.blob();
  if (isImage) {
    const src = URL.createObjectURL(blob), revoke = () => URL.revokeObjectURL(src);
    const alt = `Preview of ${label(target.key)}`;
    return {etag, preview: [html('img', {src, alt, onload: revoke, onerror: revoke})]};
  }
  const isTruncated = isPartial || blob.size > MAX_PREVIEW_BYTES;
  const array = new Uint8Array(await blob.slice(0, MAX_PREVIEW_BYTES).arrayBuffer());
  const bytes = fromArray(array, isTruncated), block = text => html('pre', {tabIndex: 0}, text);
  if (!isText(bytes)) {
    return array.length <= MAX_EDITABLE_BINARY_BYTES ? {etag, preview: [block(hexDump(array))], editable: bytes}
      : {etag, preview: [muted('Showing the start of the value.'), block(hexDump(array))]};
  }
  if (isTruncated) return {etag, preview: [muted(`Showing the first ${formatSize(MAX_PREVIEW_BYTES)}.`), block(bytes)]};
  const isFormatted = isJson(bytes) && !bytes.includes('\n');
  return {etag, preview: [], editable: isFormatted ? formatJson(bytes) : bytes, isFormatted};
}

/** Returns an editor, as value.js defines it. */
export function stringEditor(target, onChange) {
  const field = bytesField('Value', '', {rows: 14, readOnly: !session.canWrite});
  const preview = html('div', {className: 'stack'});
  const saveButton = button('Save', save, 'primary writes');
  let etag = null, original = '', isFormatted = false;
  const isDirty = () => !isEqual(field.read(), original);

  async function load(metadata, signal) {
    const value = await readValue(target, metadata, signal);
    // The user may have started to type meanwhile.
    if (isDirty()) return;
    etag = value.etag;
    isFormatted = value.isFormatted;
    original = value.editable ?? '';
    field.write(original);
    field.element.hidden = saveButton.hidden = value.editable === undefined;
    preview.replaceChildren(...value.preview);
    preview.hidden = !value.preview.length;
  }

  async function save() {
    const value = field.read(), headers = {'If-Match': etag};
    // A PUT replaces the TTL and the content type, so send the current ones.
    const {ttlMs = null, contentType} = await stat(target) ?? {};
    if (contentType) headers['Content-Type'] = contentType;
    const path = keyPath(target) + (ttlMs === null ? '' : `&ttl=${Math.max(ttlMs, 1)}ms`);
    // The application has stored its JSON on one line.
    const body = toArray(isFormatted && isJson(value) ? compactJson(value) : value);
    const response = await request(path, {method: 'PUT', headers, body}).catch(error => {
      if (error.code !== 'condition_failed') throw error;
      throw new Error('this key was modified by another client; select it again to load the current value');
    });
    etag = response.headers.get('ETag');
    original = value;
    if (!preview.hidden) preview.firstChild.textContent = hexDump(toArray(value));
    showMessage(`Saved ${label(target.key)}.`);
    onChange();
  }

  return {
    element: html('div', {className: 'stack'}, preview, field.element),
    buttons: [saveButton, button('Download', () => download(target))],
    etag: () => etag,
    isDirty,
    load,
  };
}
