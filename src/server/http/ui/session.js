// The token's role, the names of the databases, and the database selector.

import {requestJson} from './api.js';
import {byId, setChildren, setOptions} from './dom.js';
import {plural} from './format.js';
import {poll} from './poll.js';

const POLL_INTERVAL_MS = 5000;
/** The selector offers this many databases even if they are unused, as a Redis server does. */
const ALWAYS_OFFERED = 16;

export const session = {db: null, canWrite: false, isAdmin: false};
/** The number (`db`), the `name` and the `keys` of each database that the token may use. */
let databases = [];

const nameOf = db => databases.find(database => database.db === db)?.name;
/** The settings of the databases, by their numbers in the cluster. The token of a database sees other numbers. */
let settings = {};

export const nameInCluster = number => settings[number]?.name ?? String(number);
/** A monitor's token has no session. */
export const databaseName = db => databases.length ? nameOf(db) ?? String(db) : nameInCluster(db);

/** Returns the routing table, and remembers the names in it. */
export async function loadRoutes(options) {
  const view = await requestJson('/cluster', options);
  settings = view.databases;
  return view;
}

/** Returns the database with this name or number, or undefined unless the token may use it. */
export const findDatabase = text => databases.find(({db}) => [String(db), databaseName(db)].includes(text))?.db;

/** Selects a database if the token may use it, and otherwise keeps or picks one that it may use. */
export function selectDatabase(text) {
  session.db = findDatabase(text) ?? session.db ?? (databases.find(({keys}) => keys) ?? databases[0]).db;
  showDatabases();
}

function showDatabases() {
  const isNamed = db => Boolean(nameOf(db));
  setOptions(byId('database'), databases
    .filter(({db, keys}, index) => index < ALWAYS_OFFERED || keys || isNamed(db) || db === session.db)
    .sort((a, b) => isNamed(b.db) - isNamed(a.db) || (a.name ?? '').localeCompare(b.name ?? '', 'en', {numeric: true}))
    .map(({db, keys}) => [db, databaseName(db) + (keys ? ` (${plural(keys, 'key')})` : '')]));
  byId('database').value = session.db;
}

async function load(signal) {
  const reply = await requestJson('/session', {signal});
  databases = reply.databases;
  session.canWrite = ['write', 'admin'].includes(reply.role);
  session.isAdmin = reply.role === 'admin';
  document.body.classList.toggle('admin', session.isAdmin);
  document.body.classList.toggle('read-only', !session.canWrite);
  byId('read-only').hidden = session.canWrite;
  setChildren(byId('session-error'));
  showDatabases();
}

/** Says whether a deletion can be undone, as of now. `how` names the commands. */
export async function describeUndo(how) {
  return (await requestJson('/session')).is_archived
    ? `A continuous backup is running, so an admin can undo this: ${how}.`
    : 'There is no continuous backup, so this cannot be undone.';
}

/** Keeps the session up to date. Resolves once it is known. */
export function startSession(signal) {
  return new Promise(resolve => {
    if (databases.length) resolve();
    poll(signal, POLL_INTERVAL_MS, () => load(signal).then(resolve, error => {
      if (signal.aborted) return;
      // Drop the numbers of keys, which are no longer current.
      databases = databases.map(({db, name}) => ({db, name}));
      showDatabases();
      if (!databases.length) setChildren(byId('session-error'), `Cannot list the databases: ${error.message}.`);
    }));
  });
}
