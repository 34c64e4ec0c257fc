// Binary data. As in the HTTP API, "bytes" are a string, or {base64: "…"} if they are not valid UTF-8.
// An "array" is a Uint8Array.

import {shorten} from './format.js';

const MAX_HEX_DUMP_BYTES = 4096;
const ESCAPES = {'\n': '\\n', '\r': '\\r', '\t': '\\t', '"': '\\"', '\\': '\\\\'};
const UNESCAPES = {n: '\n', r: '\r', t: '\t', b: '\b', a: '\x07'};
/** Text that could pass for other text: it is empty, looks quoted, or has invisible or direction-changing parts. */
const AMBIGUOUS = /^$|^["\s]|\s$|[\p{C}\p{Zl}\p{Zp}]/u;

const encoder = new TextEncoder();
const hexByte = byte => byte.toString(16).padStart(2, '0');
const toHex = (array, prefix) => Array.from(array, byte => prefix + hexByte(byte)).join('');
const toLatin1 = array => Array.from(array, byte => String.fromCharCode(byte)).join('');
const fromLatin1 = text => Uint8Array.from(text, char => char.charCodeAt(0));

export const toArray = bytes => typeof bytes === 'string' ? encoder.encode(bytes) : fromLatin1(atob(bytes.base64));

/** If `isTruncated`, the array may end in the middle of a character. */
export function fromArray(array, isTruncated = false) {
  try {
    return new TextDecoder('utf-8', {fatal: true, ignoreBOM: true}).decode(array, {stream: isTruncated});
  } catch {
    return {base64: btoa(toLatin1(array))};
  }
}

export const isEqual = (a, b) => JSON.stringify(a) === JSON.stringify(b);
export const isText = bytes => typeof bytes === 'string' && !/[\0-\x08\x0e-\x1f]/.test(bytes);
export const percentEncode = bytes =>
  typeof bytes === 'string' ? encodeURIComponent(bytes) : toHex(toArray(bytes), '%');

/** Returns what stands between double quotes in redis-cli. */
export function escapeBytes(bytes) {
  return typeof bytes === 'string'
    ? bytes.replace(/["\\\p{C}\p{Zl}\p{Zp}]/gu, char => ESCAPES[char] ?? toHex(toArray(char), '\\x'))
    : atob(bytes.base64).replace(/["\\]|[^ -~]/g, char => ESCAPES[char] ?? toHex(fromLatin1(char), '\\x'));
}

export function unescapeBytes(text) {
  const replace = (_, hex, char) => hex ? String.fromCharCode(parseInt(hex, 16)) : UNESCAPES[char] ?? char;
  return fromArray(fromLatin1(toLatin1(toArray(text)).replace(/\\(?:x([0-9a-fA-F]{2})|(.))/gs, replace)));
}

export const quote = bytes => `"${escapeBytes(bytes)}"`;

/** Returns text for display, which is quoted only if it has to be. */
export const label = (bytes, maxLength = 200) =>
  shorten(typeof bytes === 'string' && !AMBIGUOUS.test(bytes) ? bytes : quote(bytes), maxLength);

/** Splits a line into arguments by the rules of redis-cli. */
export function splitArguments(line) {
  const argument = /([^ \t\n"']*)(?:"((?:\\.|[^"\\])*)"|'((?:\\'|\\(?!')|[^'\\])*)')?(?:[ \t\n]+|$)/sy;
  const text = line.trim(), args = [];
  while (argument.lastIndex < text.length) {
    const match = argument.exec(text);
    if (!match) throw new Error('a quote is not closed, or is not followed by a space');
    const [, bare, doubleQuoted, singleQuoted = ''] = match;
    args.push(doubleQuoted
      ? unescapeBytes(escapeBytes(bare) + doubleQuoted) : bare + singleQuoted.replaceAll("\\'", "'"));
  }
  return args;
}

export function hexDump(array) {
  const lines = [];
  for (let offset = 0; offset < Math.min(array.length, MAX_HEX_DUMP_BYTES); offset += 16) {
    const row = [...array.subarray(offset, offset + 16)];
    const hex = row.map(hexByte).join(' ');
    const ascii = row.map(byte => byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·').join('');
    lines.push(`${offset.toString(16).padStart(6, '0')}  ${hex.padEnd(47)}  ${ascii}`);
  }
  return lines.join('\n');
}
