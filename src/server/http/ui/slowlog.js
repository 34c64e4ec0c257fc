// The slow log of the whole cluster.

import {requestJson} from './api.js';
import {label} from './bytes.js';
import {clientCell, keyLink, phaseBar, phaseLegend} from './cells.js';
import {badge, byId, html, muted, setOptions} from './dom.js';
import {formatMicros, formatNumber, formatTime, shorten} from './format.js';
import {Panel, showMissing} from './poll.js';
import {databaseName} from './session.js';
import {Table} from './table.js';

const POLL_INTERVAL_MS = 3000;
const CAUSES = ['limit', 'unavailable', 'evaluation', 'fsync', 'replication', 'queue'];

function requestCell(entry) {
  const isRedundant = entry.key && entry.arguments.length <= 2;
  const args = isRedundant ? '' : entry.arguments.map(argument => label(argument)).join(' ');
  const pipeline = entry.pipelined > 1 ? `, in a pipeline of ${entry.pipelined}` : '';
  return [
    html('b', {}, entry.command), ' ', entry.key && keyLink(entry),
    html('p', {className: 'muted', title: args}, shorten(args, 120)),
    muted(`database ${databaseName(entry.db)} via ${entry.node}${pipeline}`),
    entry.error && html('p', {className: 'error'}, entry.error),
  ];
}

const panel = new Panel('slow-requests');
const table = new Table({
  name: 'Slow requests',
  id: entry => [entry.node, entry.id],
  empty: 'No slow requests.',
  columns: [
    {
      title: 'Duration', kind: 'number', rank: entry => entry.duration_us,
      cell: entry => html('b', {}, formatMicros(entry.duration_us)),
    },
    {title: 'Time', kind: 'number', rank: entry => entry.time, cell: entry => formatTime(entry.time)},
    {title: 'Rows', kind: 'number', rank: entry => entry.rows, cell: entry => formatNumber(entry.rows)},
    {title: 'Cause', cell: entry => badge(entry.cause)},
    {title: 'Request', kind: 'text', cell: requestCell},
    {title: 'Client', kind: 'text', cell: entry => clientCell(entry.client)},
    {title: 'Phases', kind: 'bar', cell: entry => phaseBar(entry.phases)},
  ],
});
let entries = [];

function render() {
  const withCause = cause => entries.filter(entry => !cause || entry.cause === cause);
  const option = cause => [cause, `${cause || 'All causes'} (${withCause(cause).length})`];
  setOptions(byId('cause'), ['', ...CAUSES].map(option));
  table.show(withCause(byId('cause').value));
}

export function startSlowLog(signal) {
  panel.poll(signal, POLL_INTERVAL_MS, async () => {
    const {requests, unreachable} = await requestJson('/slowlog', {signal});
    entries = requests;
    showMissing('slowlog-missing', unreachable);
    render();
  });
}

byId('slow-requests').append(phaseLegend(), table.element);
byId('cause').addEventListener('change', render);
