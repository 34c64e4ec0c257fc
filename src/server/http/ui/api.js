// Requests to the node that served this page. A "target" is a key in a database: {db, key}.

import {percentEncode} from './bytes.js';

const REQUEST_TIMEOUT_MS = 15000;
export const NODE_TIMEOUT_MS = 3000;
export const TRANSFER_TIMEOUT_MS = 3600000;

/** The token with which the user has signed in, or null. */
export const storedToken = {
  get: () => sessionStorage.getItem('token'),
  set: token => token ? sessionStorage.setItem('token', token) : sessionStorage.removeItem('token'),
};

/**
 * Sends a request, which is forwarded to `node` if that is set. Fires `unauthorized` on the window if the user must sign in.
 * Throws on a non-2xx response, with the server's error code in `error.code`.
 */
export async function request(path, {node, signal, token = storedToken.get(), timeout = REQUEST_TIMEOUT_MS, ...options} = {}) {
  const headers = new Headers(options.headers);
  headers.set('Catstore-Console', '1');
  if (token) headers.set('Authorization', `Bearer ${token}`);
  if (node) headers.set('Catstore-Node', node);
  const signals = [AbortSignal.timeout(timeout), signal].filter(Boolean);
  // A relative URL would inherit any credentials in the page's address, which `fetch` rejects.
  const url = location.origin + path;
  const settings = {...options, headers, cache: 'no-store', signal: AbortSignal.any(signals)};
  const response = await fetch(url, settings).catch(() => {
    const mayWrite = ['POST', 'PUT', 'PATCH', 'DELETE'].includes(options.method);
    throw new Error(`the node did not reply${mayWrite ? '; the request may or may not have taken effect' : ''}`);
  });
  if (response.ok) return response;
  if (response.status === 401 && !node && token === storedToken.get()) dispatchEvent(new Event('unauthorized'));
  const problem = await response.json().catch(() => ({})), code = response.headers.get('Catstore-Error');
  const detail = problem.detail ?? code?.replaceAll('_', ' ') ?? `the node returned HTTP ${response.status}`;
  throw Object.assign(new Error([detail, problem.hint].filter(Boolean).join('; ')), {code});
}

export const requestJson = (path, options) => request(path, options).then(response => response.json());

/** Sends `body` as JSON, and returns the JSON of the response. */
export const sendJson = (method, path, body) =>
  requestJson(path, {method, headers: {'Content-Type': 'application/json'}, body: JSON.stringify(body)});

/** Runs a Redis command and returns its reply, which may be an error. */
export async function sendCommand(db, args) {
  return (await sendJson('POST', `/command?db=${db}`, {args})).reply;
}

/** Like `sendCommand`, but throws errors and returns integers as strings. */
export async function command(db, args) {
  const reply = await sendCommand(db, args);
  if (reply?.error) throw Object.assign(new Error(reply.error), {code: reply.code});
  return reply?.integer ?? reply;
}

/** Returns the path of a key. It already has a query string. */
export function keyPath({db, key}) {
  // Browsers normalize these path segments, even if they are percent-encoded.
  if (key === '.' || key === '..') throw new Error(`browsers cannot request the key "${key}"; use the command line`);
  return `/kv/${percentEncode(key)}?db=${db}`;
}

/** Returns the metadata in the response to a read of a key. */
export function metadataOf({headers}) {
  const number = name => headers.has(name) ? Number(headers.get(name)) : null;
  return {
    type: headers.get('Catstore-Type'),
    etag: headers.get('ETag'),
    size: number('Catstore-Size') ?? number('Content-Length'),
    length: number('Catstore-Length'),
    ttlMs: number('Catstore-TTL-Ms'),
    modified: Date.parse(headers.get('Last-Modified')),
    contentType: headers.get('Content-Type') ?? '',
    encoding: headers.get('Content-Encoding'),
  };
}

/** Returns a key's metadata, or null if it does not exist. */
export async function stat(target, signal) {
  try {
    return metadataOf(await request(keyPath(target), {method: 'HEAD', signal}));
  } catch (error) {
    if (error.code === 'not_found') return null;
    throw error;
  }
}
