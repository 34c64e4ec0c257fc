// The state of the cluster: the headline, the cards of the groups and the masters, and recent events.

import {NODE_TIMEOUT_MS, request, requestJson} from './api.js';
import {byId, html, progressBar, setChildren, svg} from './dom.js';
import {formatNumber, formatSeconds, formatSize, formatTime, plural} from './format.js';
import {Panel, poll, showMissing} from './poll.js';
import {loadRoutes, nameInCluster} from './session.js';
import {Table} from './table.js';

/** The slots of database 0. Each further slot is one of the other databases. */
const HASH_SLOT_COUNT = 16384;
const MAX_NAMED_DATABASES = 12;
const POLL_INTERVAL_MS = 2000;
const CLUSTER_TIMEOUT_MS = 4000;
const EVENTS_INTERVAL_MS = 5000;
const MAX_EVENTS = 10;
const STALE_BACKUP_MS = 60000;

/** Error codes of a node that is open but cannot serve yet. Mirrors `ErrorCode::is_unavailable`. */
const UNAVAILABLE_CODES = ['no_quorum', 'deadline_exceeded', 'starting', 'not_ready', 'stalled', 'interrupted'];

/** What a server is called that is running but takes no part. The keys mirror `AbsenceState`. */
const ABSENCES = {
  starting: 'starting', waiting: 'waiting to rejoin', rejected: 'with a different token or TLS setup', foreign: 'in another cluster',
};

const panel = new Panel('groups');
/** Why the status is forbidden, as it is to a token limited to databases. The routing table then stands in. */
let refusal = null;

/** Returns a master's status or, if it provides none, its `state`. */
async function fetchMaster(node) {
  const options = {node, timeout: NODE_TIMEOUT_MS};
  let health = {state: 'unknown'};
  try {
    // GET /master reopens a closed master, so check /health first.
    health = await request('/health', options).then(() => ({state: 'open', role: 'up'}), error => {
      if (!UNAVAILABLE_CODES.includes(error.code)) throw error;
      return {state: 'not ready'};
    });
    return refusal ? health : await requestJson('/master', options);
  } catch (error) {
    if (error.code === 'forbidden') {
      refusal = error.message;
      return health;
    }
    return {state: ['closed', 'starting'].includes(error.code) ? error.code : 'unreachable'};
  }
}

/**
 * Returns the status from the master leader or, failing that, from the master with the highest epoch. The state of
 * each master is taken from its own reply.
 */
async function fetchStatus(view) {
  const replies = await Promise.all(view.masters.map(fetchMaster));
  const rank = status => (status.index === status.leader ? 1e15 : 0) + status.epoch;
  const status = replies.filter(reply => reply.cluster).sort((a, b) => rank(b) - rank(a))[0] ?? statusFromRoutes(view);
  const masters = status.masters.map(master => {
    const {state = 'unknown', role} = replies[view.masters.indexOf(master.address)] ?? {};
    return {...master, state, role, leader: master.leader && state === 'open'};
  });
  return {...status, masters};
}

/** Returns what the routing table says, for when no master gives its status. It has no sizes and no Raft roles. */
function statusFromRoutes(view) {
  const workers = view.groups.flatMap(group => group.members.map(member => ({
    ...member,
    name: member.server ? member.address : null,
    report: {role: member.index === group.leader ? 'leader' : 'up', state: 'open'},
  })));
  const groups = view.groups.filter(group => group.members.length).map(group => ({
    ...group,
    members: group.members.map(member => member.index),
    fault_tolerance: !refusal ? 'unknown: no master is reachable' : group.leader === null ? 'no known leader' : '',
    slots: view.slots
      .filter(range => range.group === group.group && range.first < HASH_SLOT_COUNT)
      .reduce((sum, range) => sum + Math.min(range.last + 1, HASH_SLOT_COUNT) - range.first, 0),
    databases: view.slots.some(range => range.group === group.group && range.last >= HASH_SLOT_COUNT),
  }));
  const databases = Object.keys(view.databases).map(Number).filter(number => view.databases[number].name).map(number => {
    const slot = HASH_SLOT_COUNT + number - 1;
    return {number, groups: view.slots.filter(({first, last}) => first <= slot && slot <= last).map(range => range.group)};
  });
  return {workers, groups, databases, masters: view.masters.map(address => ({address})), migrations: [], isPartial: true};
}

/** Draws a node as a cat that sleeps unless the node is known to be up, and wears a crown if it is the leader. */
function nodeItem({title, name, role, details, zone, isUp, isLeader}) {
  const icon = svg('svg', {viewBox: '0 0 64 64', 'aria-hidden': 'true'},
    svg('use', {href: isUp ? '#cat-awake' : '#cat-asleep'}));
  if (isLeader) icon.append(svg('use', {href: '#crown'}));
  const className = isUp ? (isLeader ? 'leader' : '') : 'down';
  return html('li', {className, title},
    icon, html('b', {}, name), html('br'), role,
    ...[...details, zone && `zone ${zone}`].filter(Boolean).map(line => html('div', {className: 'muted'}, line)));
}

function workerRole({alive, report, absence}) {
  if (absence) return ABSENCES[absence.state];
  if (!alive) return alive === false ? 'down' : 'unknown';
  if (report?.state !== 'open') return report?.state ?? 'starting';
  const {snapshot} = report;
  if (snapshot && !snapshot.done) {
    const total = Math.max(snapshot.total_bytes, snapshot.bytes, 1);
    const done = `copying, ${Math.floor(100 * snapshot.bytes / total)}%`, rate = snapshot.bytes_per_second;
    return rate && total > snapshot.bytes ? `${done} at ${formatSize(rate)}/s, ${formatSeconds(Math.ceil((total - snapshot.bytes) / rate))} left` : done;
  }
  if (report.snapshot_shortage_bytes) return `needs ${formatSize(report.snapshot_shortage_bytes)} more disk space for a new copy`;
  return report.role || 'member';
}

/** Returns a group's `fault_tolerance`, after its state if that needs attention. */
function verdict({state, slots, databases, fault_tolerance: text}) {
  return state && state !== 'healthy' && (slots || databases) ? `${state}: ${text}` : text;
}

/** Returns the CSS class for a group's `fault_tolerance`. */
function severity({state, slots, databases, voters, critical_domains: domains}) {
  if (state === 'unavailable') return 'error';
  return !slots && !databases || state === 'healthy' && voters.length > 1 && !domains.length ? 'ok' : 'warning';
}

const noBackupLine = () => html('p', {className: 'muted'}, 'No continuous backup, so mistakes cannot be undone. Start one with ',
  html('code', {}, 'catstore backup --follow REPOSITORY'));

function backupLine({is_restorable: isRestorable, age_ms: age, problem}) {
  const text = isRestorable ? `Backup: restorable up to ${formatSeconds(Math.ceil(age / 1000))} ago` : 'Backup: not restorable yet';
  if (problem) return html('p', {className: 'warning'}, `${text}; ${problem}`);
  return html('p', {className: isRestorable && age < STALE_BACKUP_MS ? 'muted' : 'warning'}, text);
}

/** Lists the databases that a group holds, as in `Databases: 0 (50%), shop`. */
function describeContents(status, {group, slots, draining}) {
  const names = status.databases
    .filter(({number, groups}) => number && groups.includes(group)).map(({number}) => nameInCluster(number));
  const share = slots < HASH_SLOT_COUNT ? ` (${formatNumber(100 * slots / HASH_SLOT_COUNT)}%)` : '';
  if (slots) names.unshift(nameInCluster(0) + share);
  const others = names.splice(MAX_NAMED_DATABASES);
  if (others.length) names.push(`and ${others.length} more`);
  const contents = names.length ? `Databases: ${names.join(', ')}` : status.isPartial ? '' : 'No databases in use';
  return draining ? `Draining. ${contents}` : contents;
}

function groupCard(status, group) {
  const workers = status.workers.filter(worker => group.members.includes(worker.index));
  const lastIndex = workers.find(worker => worker.index === group.leader)?.report?.last_index;
  const members = workers.sort((a, b) => (a.name ?? '').localeCompare(b.name ?? '')).map(worker => {
    const isUp = worker.alive && worker.report?.state === 'open';
    const {free_bytes: free, disk_full: isFull, applied} = worker.alive && worker.report || {};
    return nodeItem({
      title: worker.restart_command ? `To restart: ${worker.restart_command}` : '',
      name: worker.name ?? `worker ${worker.index}`,
      role: workerRole(worker),
      details: [
        !worker.name && worker.address,
        free != null && html('span', {className: isFull ? 'error' : ''}, `${formatSize(free)} free`),
        isUp && lastIndex && worker.index !== group.leader && `lag ${Math.max(0, lastIndex - applied)}`,
      ],
      zone: worker.zone,
      isUp,
      isLeader: isUp && group.leader === worker.index,
    });
  });
  const migrations = status.migrations.filter(migration => migration.from === group.group).map(migration => {
    const {bytes = 0, total_bytes: total = 0} = migration.progress ?? {};
    const percent = total ? Math.min(100, Math.floor(100 * bytes / total)) : 0;
    return html('p', {className: 'muted'},
      `Migrating ${migration.subject} to group ${migration.to}: ${percent}%`, progressBar(percent));
  });
  const usage = group.keys == null ? '' : `${plural(group.keys, 'key')}, ${formatSize(group.bytes)} stored`;
  const name = group.name && group.name !== 'default' ? ` (${group.name})` : '';
  return html('article', {className: 'card'},
    html('div', {className: 'card-header'},
      html('h3', {}, `Group ${group.group}${name}`), html('span', {className: 'muted'}, usage)),
    html('ul', {className: 'nodes'}, ...members),
    html('p', {className: severity(group)}, verdict(group)),
    // A server without data knows less about a lost quorum than the advice does.
    ...workers.filter(({absence}) => absence && !(absence.state === 'waiting' && group.advice.length))
      .map(({name, absence}) => html('p', {}, `${name}: ${absence.reason}`)),
    ...(group.advice ?? []).map(line => html('p', {}, line)),
    group.archive ? backupLine(group.archive) : Number.isInteger(group.keys) ? noBackupLine() : null,
    html('p', {className: 'muted'}, describeContents(status, group)),
    ...(group.obstacles ?? []).map(({detail}) => html('p', {className: 'warning'}, detail)),
    ...migrations);
}

function mastersCard({masters, isPartial, critical_domains: domains}) {
  const items = masters.map(master => {
    const isUp = master.state === 'open';
    return nodeItem({
      title: master.restart_command && !isUp ? `To restart: ${master.restart_command}` : '',
      name: `master ${master.index ?? ''}`,
      role: isUp ? master.role : master.state,
      details: [master.address],
      zone: master.zone,
      isUp,
      isLeader: master.leader,
    });
  });
  const risk = masters.length > 2 && domains?.length
    ? `The masters do not tolerate the loss of ${domains.join(' or ')}.` : null;
  const problem = isPartial ? 'This node cannot get the status from any master.'
    : masters.some(master => master.leader) ? risk : 'The masters have no leader, so the topology cannot change.';
  const warning = refusal ? html('p', {className: 'muted'}, `No details: ${refusal}.`)
    : problem && html('p', {className: 'warning'}, `${problem} Reads and writes do not need a master.`);
  return html('article', {className: 'card'},
    html('div', {className: 'card-header'},
      html('h3', {}, 'Masters'), html('span', {className: 'muted'}, 'membership and slot assignment')),
    html('ul', {className: 'nodes small'}, ...items),
    warning);
}

function renderCluster(status) {
  const hasOnlyServers = status.masters.every(master => master.server);
  setChildren(byId('groups'),
    ...status.groups.map(group => groupCard(status, group)), ...hasOnlyServers ? [] : [mastersCard(status)]);

  const workers = status.workers.filter(worker => !worker.removal_reason);
  const noun = workers.every(worker => worker.server) ? 'server' : 'worker';
  // A group without slots holds no keys.
  const owners = status.groups.filter(group => group.slots || group.databases);
  const total = field => owners.reduce((sum, group) => sum + group[field], 0);
  const usage = owners.every(group => group.keys != null)
    ? plural(total('keys'), 'key') : 'number of keys unknown';
  const [className, health] = describeHealth(status, workers, owners, noun);
  const size = `${plural(workers.length, noun)} in ${plural(status.groups.length, 'group')}${refusal ? '' : `, ${usage}`}. `;
  const troubled = owners.filter(group => ['unavailable', 'degraded'].includes(group.state));
  const outages = troubled.map(group => html('li', {className: severity(group)}, `Group ${group.group}: ${verdict(group)}`));
  if (status.cross_slot_error) outages.push(html('li', {className: 'error'}, `Commands are failing with ${status.cross_slot_error}`));
  showHealth(className, health, {size: workers.length ? size : '', outages});
}

/** Sets the headline and the banner. While the banner shows an outage, the findings about the load are hidden. */
function showHealth(className, health, {size = '', outages = []} = {}) {
  setChildren(byId('summary'), size, html('b', {className}, health));
  setChildren(byId('outages'), ...outages);
  byId('overview-findings').hidden = className !== 'ok';
}

/** Returns the CSS class and the text of the headline. It is green only if everything is known to be well. */
function describeHealth(status, workers, owners, noun) {
  const down = workers.filter(worker => worker.alive === false && !worker.absence).length;
  const absent = Object.entries(ABSENCES).flatMap(([state, text]) => {
    const count = workers.filter(worker => worker.absence?.state === state).length;
    return count ? [`${plural(count, noun)} ${text}`] : [];
  });
  const unknown = workers.filter(worker => worker.alive === null && !worker.absence).length;
  const notOpen = workers.filter(worker => worker.alive && worker.report?.state !== 'open').length;
  const unavailable = owners.filter(group => group.state === 'unavailable').length;
  const degraded = owners.filter(group => group.state === 'degraded').length;
  const leaderless = owners.filter(group => group.leader === null).length;
  const isCounted = master => workers.some(worker => worker.address === master.address && !worker.alive);
  const mastersDown = status.masters.filter(master => !isCounted(master))
    .filter(master => master.keeps_up === false || !['open', 'unknown'].includes(master.state)).length;
  const hasLeader = status.masters.some(master => master.leader);
  const problems = [
    status.awaits_restore && 'applications are kept out until catstore init or catstore restore has opened the cluster',
    status.forming && 'the new cluster is waiting for all of its servers',
    unavailable && `${plural(unavailable, 'group')} unavailable`,
    down && `${plural(down, noun)} down`,
    ...absent,
    notOpen && `${plural(notOpen, noun)} not serving`,
    unknown && `${plural(unknown, noun)} in an unknown state`,
    !down && !absent.length && !notOpen && degraded && `${plural(degraded, 'group')} degraded`,
    refusal && leaderless && `${plural(leaderless, 'group')} without a known leader`,
    !refusal && !hasLeader && (status.isPartial ? 'no master is reachable' : 'the masters have no leader'),
    (refusal || hasLeader) && mastersDown && `${plural(mastersDown, 'master')} not serving`,
  ].filter(Boolean).join(', ');
  if (problems) return [unavailable || down ? 'error' : 'warning', problems[0].toUpperCase() + problems.slice(1)];
  return workers.length ? ['ok', `All ${noun}s are up`]
    : ['warning', 'No workers yet; start one with: catstore worker 3001'];
}

export function startCluster(signal) {
  byId('summary').classList.add('stale');
  panel.poll(signal, POLL_INTERVAL_MS, async () => {
    try {
      renderCluster(await fetchStatus(await loadRoutes({timeout: CLUSTER_TIMEOUT_MS})));
      document.body.classList.remove('disconnected');
    } catch (error) {
      if (error.code === 'starting') {
        showHealth('error', 'This node is not serving yet', {outages: [html('li', {className: 'error'}, error.message)]});
      } else {
        showHealth('warning', 'The state of the cluster is unknown');
      }
      document.body.classList.add('disconnected');
      throw error;
    } finally {
      byId('summary').classList.remove('stale');
    }
  });
}

const eventTable = new Table({
  name: 'Recent events',
  columns: [
    {title: 'Time', cell: event => formatTime(event.time)},
    {title: 'Who', cell: event => event.who},
    {title: 'Event', cell: event => event.what},
  ],
  id: event => `${event.time} ${event.who} ${event.what}`,
  empty: 'No events are known. A node forgets its events when it stops.',
  maxRows: MAX_EVENTS,
});

/** Shows elections, joins and flushes on the overview, unless the token may not see them. */
export function startEvents(signal) {
  byId('events').append(eventTable.element, html('p', {id: 'events-missing', className: 'warning'}));
  poll(signal, EVENTS_INTERVAL_MS, async () => {
    const {events, unreachable = []} = await requestJson('/events', {signal}).catch(() => ({}));
    byId('events').hidden = !events;
    eventTable.show(events ?? []);
    showMissing('events-missing', unreachable);
  });
}
