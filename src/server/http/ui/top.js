// The busiest databases, keys, clients and commands, and what the server concludes from them.

import {requestJson} from './api.js';
import {clientCell, keyLink, phaseBar, phaseLegend, totalMicros} from './cells.js';
import {byId, html, muted, setChildren} from './dom.js';
import {formatMicros, formatNumber} from './format.js';
import {Panel, poll, showMissing} from './poll.js';
import {databaseName} from './session.js';
import {Table} from './table.js';

const POLL_INTERVAL_MS = 2000;
const FINDINGS_INTERVAL_MS = 5000;

const meanMicros = load => load.requests ? totalMicros(load.phases) / load.requests : 0;
const numberColumn = (title, rank, format) => ({title, rank, kind: 'number', cell: load => format(rank(load))});

function loadTable(name, title, id, cell) {
  const table = new Table({
    name: `Busiest ${name}`,
    id,
    empty: 'No requests were sampled.',
    columns: [
      {title, cell, kind: 'text'},
      numberColumn('Requests/s', load => load.requests, formatNumber),
      numberColumn('Evaluation/s', load => load.phases.evaluation_us, formatMicros),
      numberColumn('Mean latency', meanMicros, formatMicros),
      {title: 'Phases', kind: 'bar', cell: load => phaseBar(load.phases, load.requests)},
    ],
  });
  byId(`top-${name}`).append(table.element);
  return table;
}

const panel = new Panel('top-content');
const tables = {
  databases: loadTable('databases', 'Database', row => row.db, row => databaseName(row.db)),
  keys: loadTable('keys', 'Key', row => [row.db, row.key],
    row => [keyLink(row), muted(`database ${databaseName(row.db)}`)]),
  clients: loadTable('clients', 'Client', row => row.client, row => clientCell(row.client)),
  commands: loadTable('commands', 'Command', row => row.command, row => html('code', {}, row.command)),
};

export function startTop(signal) {
  panel.poll(signal, POLL_INTERVAL_MS, async () => {
    const report = await requestJson('/top', {signal}), {total, findings} = report;
    const stat = (value, unit) => muted(html('span', {className: 'stat'}, value), ` ${unit}`);
    showMissing('top-missing', report.unreachable);
    setChildren(byId('findings'), ...findings.map(finding => html('li', {}, finding)));
    setChildren(byId('top-total'),
      html('div', {className: 'row'},
        stat(formatNumber(total.requests), 'requests per second'),
        stat(total.requests ? formatMicros(meanMicros(total)) : '–', 'mean latency')),
      total.requests ? phaseBar(total.phases, total.requests) : null,
      phaseLegend());
    for (const [name, table] of Object.entries(tables)) table.show(report[name]);
  });
}

/** Shows the findings on the overview. They disappear if they cannot be confirmed. */
export function startFindings(signal) {
  const list = byId('overview-findings');
  setChildren(list);
  poll(signal, FINDINGS_INTERVAL_MS, async () => {
    const {findings = []} = await requestJson('/top', {signal}).catch(() => ({}));
    setChildren(list, ...findings.map(finding => html('li', {}, finding, ' ', html('a', {href: '#top'}, 'Details'))));
  });
}
