// The databases: their sizes and limits, now and in the last hour.

import {nameOf, showCreateDialog, showDropDialog, showLimitDialog, showTokens} from './admin.js';
import {requestJson} from './api.js';
import {COLORS, Chart, SIZE_AXIS, resample} from './charts.js';
import {button, byId, html, muted, progressBar, setChildren, setOptions} from './dom.js';
import {formatNumber, formatSize, plural} from './format.js';
import {Panel, poll} from './poll.js';
import {Table} from './table.js';

const POLL_INTERVAL_MS = 2000;
const WARNINGS_INTERVAL_MS = 5000;
/** The interval at which masters record the sizes. */
const STEP_MS = 10000;
const MIN_STEPS = 6;
const MAX_STEPS = 360;
/** The same share of the limit as in `catstore status` and the alert. */
const NEARLY_FULL_PERCENT = 90;

const byName = (a, b) => nameOf(a).localeCompare(nameOf(b), 'en', {numeric: true});
const loadDatabases = async signal => (await requestJson('/databases', {signal})).databases.sort(byName);
const evicts = ({settings}) => settings.policy.evict !== 'noeviction';
const hitPercent = ({lookups: {hits, misses}}) => hits + misses ? Math.floor(100 * hits / (hits + misses)) : null;
const percentOfLimit = ({bytes, settings: {policy}}) => policy.max_size ? Math.floor(100 * bytes / policy.max_size) : 0;

/** The same rule as in `catstore status`. */
const refusesWrites = database => database.rejects_writes && percentOfLimit(database) >= NEARLY_FULL_PERCENT
  || !evicts(database) && database.bytes - database.upload_bytes > (database.settings.policy.max_size ?? Infinity);

/** Returns the CSS class of a database that needs more room. A cache is meant to be full. */
function severity(database) {
  if (refusesWrites(database)) return 'error';
  return !evicts(database) && percentOfLimit(database) >= NEARLY_FULL_PERCENT ? 'warning' : '';
}

const keysLink = (number, text) => html('a', {href: `#keys?db=${number}`}, text);

function showWarnings(list, databases) {
  setChildren(list, ...databases.filter(severity).map(database => {
    const name = nameOf(database), className = severity(database);
    const state = refusesWrites(database)
      ? 'is rejecting writes at its limit' : `is at ${percentOfLimit(database)}% of its limit`;
    return html('li', {className}, `Database ${name} ${state}. `, keysLink(database.number, 'Delete keys'), ', or run ',
      html('code', {}, `catstore database set ${name} --max-size SIZE`));
  }), ...databases.filter(database => database.holds_up_others).map(database =>
    html('li', {className: 'warning'},
      `Database ${nameOf(database)} holds up others: it takes ${database.time_percent}% of its group's time, and wants more. `,
      html('a', {href: '#top'}, 'See what it runs'))));
}

function nameCell({number, groups, settings, upload_bytes: uploading}) {
  const details = [
    groups.length && `${groups.length > 1 ? 'spread over groups' : 'group'} ${groups.join(', ')}`,
    settings.pinned_to !== null && 'pinned',
    settings.policy.dropping && 'being dropped',
    uploading && `${formatSize(uploading)} in unfinished uploads`,
  ];
  return [keysLink(number, html('b', {}, settings.name ?? `Database ${number}`)), muted(details.filter(Boolean).join(', '))];
}

function limitCell(database) {
  const {max_size: limit, evict} = database.settings.policy, percent = percentOfLimit(database);
  if (!limit) return muted('none');
  if (database.bytes === null) return formatSize(limit);
  const kind = evict === 'volatile-lru' ? 'evicts keys with a TTL' : 'cache';
  const evictions = evicts(database) ? `, ${kind}, ${plural(database.evicted_keys, 'key')} evicted` : '';
  return [progressBar(percent, severity(database) || 'ok'), muted(`${percent}% of ${formatSize(limit)}${evictions}`)];
}

const numberColumn = (title, field, format) =>
  ({title, kind: 'number', rank: row => row[field], cell: row => row[field] === null ? '–' : format(row[field])});

/** A sub-database has the tokens of its parent. */
const actions = database => [
  button('Limit', () => showLimitDialog(database.number, refresh)),
  database.settings.policy.parent ? null : button('Tokens', () => showTokens(nameOf(database))),
  database.number === 0 ? null : button('Drop', () => showDropDialog(database.number, refresh), 'error'),
];

const panel = new Panel('databases');
const table = new Table({
  name: 'Sizes and limits',
  id: database => [database.number, nameOf(database)],
  empty: 'There are no databases.',
  columns: [
    {title: 'Database', kind: 'text', cell: nameCell},
    numberColumn('Size', 'bytes', formatSize),
    numberColumn('Keys', 'keys', formatNumber),
    numberColumn('Requests/s', 'requests_per_second', formatNumber),
    {title: 'Hits', kind: 'number', rank: hitPercent, cell: row => hitPercent(row) === null ? '–' : `${hitPercent(row)}%`},
    numberColumn('Time', 'time_percent', percent => `${percent}%`),
    {title: 'Limit', kind: 'bar', cell: limitCell},
    {title: 'Actions', kind: 'actions administers', cell: actions},
  ],
});
const chart = new Chart(byId('sizes'), {title: 'Size', field: 'bytes', height: 220, ...SIZE_AXIS});
let databases = [], points = [];

function draw() {
  const selected = byId('size-lines').value, end = points.at(-1)?.time ?? Date.now();
  const steps = Math.min(MAX_STEPS, Math.max(MIN_STEPS, Math.floor((end - (points[0]?.time ?? end)) / STEP_MS)));
  const times = Array.from({length: steps + 1}, (_, index) => end - (steps - index) * STEP_MS);
  const samples = resample(points, times, STEP_MS);
  const largest = databases.toSorted((a, b) => b.bytes - a.bytes).slice(0, COLORS.length);
  const shown = databases.filter(database => selected ? String(database.number) === selected : largest.includes(database));
  chart.draw(times, shown.map(({number, settings}, index) => ({
    label: settings.name ?? `database ${number}`,
    color: COLORS[index],
    samples: samples.map(point => ({bytes: point?.bytes[number]})),
  })));
}

function show(current) {
  databases = current;
  showWarnings(byId('limits'), databases);
  table.show(databases);
}

/** The next poll reports any error. */
const refresh = () => loadDatabases().then(show, () => {});

export function startDatabases(signal) {
  panel.poll(signal, POLL_INTERVAL_MS, async () => {
    const since = points.at(-1)?.time ?? 0;
    const [current, history] = await Promise.all([loadDatabases(signal), requestJson(`/sizes?since=${since}`, {signal})]);
    points = [...points, ...history.points];
    points = points.filter(({time}) => time >= points.at(-1).time - MAX_STEPS * STEP_MS);
    show(current);
    setOptions(byId('size-lines'), [['', 'Largest databases'], ...databases.map(row => [row.number, nameOf(row)])]);
    draw();
  });
}

/** Shows the databases that need more room on the overview. */
export function startLimitWarnings(signal) {
  poll(signal, WARNINGS_INTERVAL_MS, async () =>
    showWarnings(byId('overview-limits'), await loadDatabases(signal).catch(() => [])));
}

byId('database-table').append(table.element);
byId('size-lines').addEventListener('change', draw);
byId('new-database').addEventListener('click', () => showCreateDialog(refresh));
