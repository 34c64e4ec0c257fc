// The Redis connections of the whole cluster.

import {command, requestJson} from './api.js';
import {label} from './bytes.js';
import {clientCell} from './cells.js';
import {button, byId, html, muted, setChildren, showMessage} from './dom.js';
import {formatNumber, formatSeconds, plural} from './format.js';
import {Panel, showMissing} from './poll.js';
import {databaseName, session} from './session.js';
import {Table} from './table.js';

const POLL_INTERVAL_MS = 3000;
const FLAGS = {b: 'blocked', P: 'subscribed', O: 'monitoring', x: 'in a transaction', t: 'tracking'};

async function disconnect({node, id, address}) {
  if (!confirm(`Disconnect ${address}?`)) return;
  const count = await command(session.db, ['CLIENT', 'KILL', 'ID', String(id), 'ADDR', address]);
  if (count === '0') {
    throw new Error(`${address} is no longer connected, or ${node} does not answer`);
  }
  showMessage(`Disconnected ${address}.`);
}

const describeFlags = flags => [...flags].flatMap(flag => FLAGS[flag] ?? []).join(', ');
const numberColumn = (title, field, format) =>
  ({title, kind: 'number', rank: client => client[field], cell: client => format(client[field])});

const panel = new Panel('connections');
const table = new Table({
  name: 'Connections',
  id: client => [client.node, client.id, client.address],
  empty: 'No matching connections.',
  maxRows: 200,
  columns: [
    {title: 'Client', kind: 'text', cell: clientCell},
    {title: 'Library', cell: client => html('code', {}, client.library ? label(client.library, 60) : '–')},
    {title: 'Node', cell: ({node}) => html('a', {href: `//${node}/#clients`}, node)},
    {title: 'Database', cell: client => databaseName(client.db)},
    {title: 'Last command', cell: client => [html('code', {}, client.command), muted(describeFlags(client.flags))]},
    numberColumn('Commands', 'commands', formatNumber),
    numberColumn('Age', 'age_seconds', formatSeconds),
    numberColumn('Idle', 'idle_seconds', formatSeconds),
    {title: 'Actions', kind: 'actions writes', cell: client => button('Disconnect', () => disconnect(client))},
  ],
});
let clients = null;

function render() {
  if (!clients) return;
  const filter = byId('client-filter').value.toLowerCase();
  table.show(clients.filter(client =>
    ['name', 'token', 'address', 'library', 'node', 'command'].some(field => client[field]?.toLowerCase().includes(filter))));
}

export function startClients(signal) {
  panel.poll(signal, POLL_INTERVAL_MS, async () => {
    const report = await requestJson('/clients', {signal});
    clients = report.clients;
    showMissing('clients-missing', report.unreachable);
    setChildren(byId('client-count'), `${plural(clients.length, 'Redis connection')}. `,
      'Each node lists up to 1,000, and only an admin sees those of other tokens.');
    render();
  });
}

byId('connections').append(table.element);
byId('client-filter').addEventListener('input', render);
