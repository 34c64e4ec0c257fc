// The command line. Its history is kept only in memory, because commands can contain secrets.

import {sendCommand} from './api.js';
import {isText, quote, splitArguments} from './bytes.js';
import {byId, html} from './dom.js';
import {shorten} from './format.js';
import {databaseName, describeUndo, findDatabase, selectDatabase, session} from './session.js';

const MAX_ENTRIES = 200;
const MAX_REPLY_CHARS = 200000;
/** Commands that reply with a text for people to read. */
const REPORTS = /^(INFO|LOLWUT|CLIENT (LIST|INFO)|CLUSTER (INFO|NODES)|(LATENCY|MEMORY) DOCTOR)\b/i;

const input = byId('command'), output = byId('output');
const lines = [];
/** The index in `lines` that the input shows, and what the user had typed before recalling it. */
let position = 0, draft = '';
/** Commands run in the order in which they were entered. */
let previous = Promise.resolve();

const promptText = () => `${databaseName(session.db).replace(/^\d/, 'db$&')}>`;

/** Formats a reply as redis-cli does. */
function formatReply(reply) {
  if (reply === null) return '(nil)';
  if (Array.isArray(reply)) {
    return reply.map((item, index) => {
      const number = `${String(index + 1).padStart(String(reply.length).length)}) `;
      return number + formatReply(item).replaceAll('\n', `\n${' '.repeat(number.length)}`);
    }).join('\n') || '(empty array)';
  }
  if (reply.integer !== undefined) return `(integer) ${reply.integer}`;
  if (reply.error !== undefined) return `(error) ${reply.error}`;
  if (reply.truncated) return '(truncated: the reply is too large)';
  return reply.status ?? quote(reply);
}

/** There is no connection whose database could change, so `SELECT` operates the selector. */
function select(args) {
  const db = args.length === 2 ? findDatabase(args[1]) : undefined;
  if (db === undefined) throw new Error('give the name or the number of a database that this token may use');
  selectDatabase(args[1]);
  location.hash = `terminal?db=${db}`;
  return {status: 'OK'};
}

async function execute(line) {
  const args = splitArguments(line), name = String(args[0]).toUpperCase(), {db} = session;
  if (name === 'SELECT') return select(args);
  if (name.startsWith('FLUSH')) {
    const scope = name === 'FLUSHDB' ? `database ${databaseName(db)}` : 'ALL databases of this token';
    const undo = await describeUndo('"catstore history" shows the ID of the flush, for "catstore undo --flush ID"');
    if (!confirm(`Delete every key in ${scope}?\n\n${undo}`)) return {status: '(canceled)'};
  }
  const pending = previous.then(() => sendCommand(db, args));
  previous = pending.catch(() => {});
  const reply = await pending;
  return REPORTS.test(args.join(' ')) && isText(reply) ? {status: reply} : reply;
}

async function submit(event) {
  event.preventDefault();
  const line = input.value.trim();
  if (!line) return;
  const shownLine = line.replace(/^(AUTH|HELLO\s+\d\s.*?AUTH)\s.*/i, '$1 (hidden)');
  if (line === shownLine && line !== lines.at(-1)) lines.push(line);
  position = lines.length;
  input.value = '';
  const result = html('pre', {}, '…');
  output.append(html('div', {}, html('pre', {className: 'input'}, `${promptText()} ${shownLine}`), result));
  if (output.children.length > MAX_ENTRIES) output.firstChild.remove();
  output.scrollTop = output.scrollHeight;
  const reply = await execute(line).catch(error => ({error: error.message}));
  result.textContent = shorten(formatReply(reply), MAX_REPLY_CHARS);
  result.className = reply?.error ? 'reply error' : 'reply';
  output.scrollTop = output.scrollHeight;
}

function recall(event) {
  const step = {ArrowUp: -1, ArrowDown: 1}[event.key];
  if (!step) return;
  event.preventDefault();
  if (position === lines.length) draft = input.value;
  position = Math.max(0, Math.min(lines.length, position + step));
  input.value = lines[position] ?? draft;
}

export function startTerminal() {
  byId('prompt').textContent = promptText();
  if (document.activeElement !== byId('database')) input.focus();
}

byId('command-form').addEventListener('submit', submit);
byId('clear-output').addEventListener('click', () => output.replaceChildren());
input.addEventListener('keydown', recall);
