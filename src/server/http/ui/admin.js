// The dialogs with which an admin creates and drops a database, changes its limit and manages its tokens. They ask what the
// CLI asks.

import {requestJson, sendJson} from './api.js';
import {button, copyButton, html, muted, setChildren, showMessage} from './dom.js';
import {formatSize, formatTime, plural} from './format.js';
import {choiceField, showDialog, textField} from './forms.js';
import {describeUndo} from './session.js';
import {Table} from './table.js';

const AT_THE_LIMIT = {
  'noeviction': 'reject writes',
  'allkeys-lru': 'evict any key (allkeys-lru)',
  'volatile-lru': 'evict keys with a TTL (volatile-lru)',
};
const UNITS = {B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40, kB: 1e3, MB: 1e6, GB: 1e9, TB: 1e12};

export const nameOf = ({number, settings}) => settings.name ?? String(number);

/** Returns the bytes, or null if `text` is empty. It needs a unit, because `10` would reject every write. */
function parseLimit(text) {
  if (!text.trim()) return null;
  const [, number, unit = ''] = text.match(/^\s*(\d+(?:\.\d+)?)\s*([a-z]+)\s*$/i) ?? [];
  const factor = Object.entries(UNITS).find(([name]) => name.toLowerCase() === unit.toLowerCase())?.[1];
  if (!factor) throw new Error('the limit must be a size with a unit, such as 500MiB or 10GiB');
  return Math.round(number * factor);
}

/** Returns a text that `parseLimit` turns into exactly `bytes`. */
function limitText(bytes) {
  if (!bytes) return '';
  const unit = ['TiB', 'GiB', 'MiB', 'KiB', 'B'].find(name => bytes % UNITS[name] === 0);
  return `${bytes / UNITS[unit]}${unit}`;
}

function limitFields({max_size: limit = null, evict = 'noeviction'} = {}) {
  const size = textField('Size limit', limitText(limit), {placeholder: 'None, or a size such as 10GiB'});
  const policy = choiceField('At the limit', Object.values(AT_THE_LIMIT), AT_THE_LIMIT[evict]);
  return [
    {...size, read: () => parseLimit(size.read())},
    {...policy, read: () => Object.keys(AT_THE_LIMIT).find(name => AT_THE_LIMIT[name] === policy.read())},
  ];
}

function showWindow(title, ...contents) {
  const dialog = html('dialog', {'aria-label': title, onclose: () => dialog.remove()},
    html('div', {className: 'stack'}, html('h2', {}, title), ...contents,
      html('div', {className: 'buttons'}, button('Close', () => dialog.close()))));
  document.body.append(dialog);
  dialog.showModal();
}

const unconfirmedWarnings = ({unconfirmed}, consequence) =>
  unconfirmed.map(address => `${address} has not confirmed, and may ${consequence} until it hears from a master.`);

function describeProgress(done, {pending_groups: [group], ...progress}) {
  const pending = group === undefined ? [] : [`It takes effect once group ${group} is available.`];
  return [done, ...pending, ...unconfirmedWarnings(progress, 'use the earlier settings')].join(' ');
}

/** Shows the URL of a new token. If a group is down, the token is saved but not handed out. */
function showIssued(reply) {
  if (!reply.url) {
    showMessage(describeProgress('Saved, but without a URL; add another token later.', reply), {isLasting: true});
    return;
  }
  const warnings = [
    !reply.has_token_file && 'The cluster has no token file, so a client without a token is an admin of every database.',
    !reply.is_address_shared && 'If this address is one server of several, put that of a load balancer into the URL.',
    ...unconfirmedWarnings(reply, 'reject the token'),
  ];
  const url = textField('URL', reply.url, {readOnly: true, onfocus: event => event.target.select()});
  showWindow(`URL for ${reply.name ?? reply.number}`,
    html('p', {}, `This URL contains the token ${reply.token_name}, which is not shown again.`), url.element,
    html('div', {}, copyButton(url.element.querySelector('input'))),
    ...warnings.filter(Boolean).map(warning => muted(warning)));
}

export function showCreateDialog(onChange) {
  const name = textField('Name', '', {required: true, placeholder: 'shop, or shop/1 for number 1 of its tokens'});
  showDialog({
    title: 'New database', action: 'Create', fields: [name, ...limitFields()],
    async submit(name, limit, evict) {
      const reply = await sendJson('POST', '/databases', {name, max_size: limit, evict});
      if (name.includes('/')) showMessage(describeProgress(`Created ${name}.`, reply)); else showIssued(reply);
      onChange();
    },
  });
}

/** Says what the applications may lose with the new settings, or returns null. */
function describeRisk(database, limit, evict) {
  const old = database.settings.policy, startsToEvict = evict !== 'noeviction' && evict !== old.evict;
  if (!limit || limit >= (old.max_size ?? Infinity) && !startsToEvict) return null;
  const excess = database.bytes > limit ? formatSize(database.bytes - limit) : null, at = `At ${formatSize(limit)}`;
  const consequence = {
    'noeviction': excess ? `Writes will fail with OOM until ${excess} are deleted` : `${at}, writes will fail with OOM`,
    'allkeys-lru': excess ? `${excess} will be deleted now, and any key may be later`
      : `${at}, any key may be deleted, even one without a TTL`,
    'volatile-lru': excess ? `${excess} of keys with a TTL will be deleted now` : `${at}, any key with a TTL may be deleted`,
  }[evict];
  return `${describeContents(database)} ${consequence}. Continue?`;
}

function describeContents(database) {
  const contents = database.bytes === null ? 'an unknown size' : `${plural(database.keys, 'key')} of ${formatSize(database.bytes)}`;
  return `Database ${nameOf(database)} has ${contents}.`;
}

/** The revision keeps a late request from dropping a newer database with the same number. */
export async function showDropDialog(number, onChange) {
  const {databases} = await requestJson('/databases');
  const database = databases.find(other => other.number === number);
  if (!database) throw new Error('this database no longer exists');
  const name = nameOf(database), {revision, parent} = database.settings.policy;
  const family = [database, ...databases.filter(other => other.settings.name?.startsWith(`${name}/`))];
  const undo = await describeUndo('"catstore history" prints the command that restores the keys');
  const warning = html('div', {className: 'stack'},
    ...family.map(part => html('p', {}, describeContents(part))),
    html('p', {}, `Every key is deleted${parent ? '' : ', and the tokens are revoked'}. ${undo}`));
  showDialog({
    title: `Drop ${name}`, action: 'Drop',
    fields: [{element: warning, read: () => null}, textField('Type its name to confirm', '', {required: true})],
    async submit(_, typed) {
      if (typed !== name) throw new Error(`the name is ${name}; nothing was changed`);
      const reply = await requestJson(`/databases/${number}?revision=${revision}`, {method: 'DELETE'});
      showMessage(describeProgress(`Dropped ${name}.`, reply));
      onChange();
    },
  });
}

export async function showLimitDialog(number, onChange) {
  const load = async () => (await requestJson(`/databases/${number}`)).database;
  const opened = await load(), {policy} = opened.settings;
  showDialog({
    title: `Limit of ${nameOf(opened)}`, action: 'Save', fields: limitFields(policy),
    async submit(limit, evict) {
      const risk = describeRisk(await load(), limit, evict);
      if (risk && !confirm(risk)) throw new Error('nothing was changed');
      const change = {max_size: limit, evict, if_revision: policy.revision};
      showMessage(describeProgress(`Saved the limit of ${nameOf(opened)}.`, await sendJson('PATCH', `/databases/${number}`, change)));
      onChange();
    },
  });
}

export async function showTokens(name) {
  const path = `/tokens/${encodeURIComponent(name)}`, notice = html('p', {className: 'notice', role: 'alert'});
  let since = 0;
  const table = new Table({
    name: 'Tokens',
    id: token => token.name,
    empty: 'There are no tokens.',
    columns: [
      {title: 'Token', kind: 'text', cell: token => token.name},
      {title: 'Role', cell: token => token.read_only ? 'read' : 'write'},
      {title: 'Last use', cell: ({last_used_ms: time}) => time ? formatTime(time) : `none since ${formatTime(since)}`},
      {title: 'Actions', kind: 'actions', cell: token => button('Revoke', () => revoke(token.name))},
    ],
  });

  async function load(warnings = []) {
    const list = await requestJson(path);
    since = list.since_ms;
    table.show(list.tokens);
    const silent = list.unreachable.map(address => `${address} did not answer, so its uses are missing.`);
    setChildren(notice, [...warnings, ...silent].join(' '));
  }

  async function revoke(token) {
    if (!confirm(`Revoke the token ${token} of ${name}, and close its connections?`)) return;
    try {
      await load(unconfirmedWarnings(await requestJson(`${path}/${token}`, {method: 'DELETE'}), 'accept the token'));
    } catch (error) {
      setChildren(notice, `Error: ${error.message}`);
    }
  }

  const add = () => showDialog({
    title: `New token for ${name}`, action: 'Create',
    fields: [textField('Name', '', {required: true}), choiceField('Role', ['write', 'read'])],
    async submit(token, role) {
      showIssued(await sendJson('POST', path, {name: token, read_only: role === 'read'}));
      load().catch(error => setChildren(notice, `Error: ${error.message}`));
    },
  });

  await load();
  showWindow(`Tokens of ${name}`, table.element, notice, html('div', {}, button('New token', add, 'primary')));
}
