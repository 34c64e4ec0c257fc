// The token's role, and the database selector.

import {requestJson} from './api.js';
import {byId, setChildren, setOptions} from './dom.js';
import {plural} from './format.js';
import {poll} from './poll.js';

const POLL_INTERVAL_MS = 5000;

export const session = {db: 0, databases: [], canWrite: false};

/** Selects `db` if the token may use it, and otherwise keeps or picks one that it may use. */
export function selectDatabase(db) {
  session.db = [db, session.db, ...session.databases].find(candidate => session.databases.includes(candidate));
  byId('database').value = session.db;
}

function showDatabases(databases) {
  setOptions(byId('database'), databases.map(({db, keys}) => [db, keys ? `${db} (${plural(keys, 'key')})` : `${db}`]));
}

async function load(signal) {
  const {role, databases} = await requestJson('/databases', {signal});
  session.databases = databases.map(({db}) => db);
  session.canWrite = role !== 'read';
  document.body.classList.toggle('read-only', !session.canWrite);
  byId('read-only').hidden = session.canWrite;
  setChildren(byId('session-error'));
  showDatabases(databases);
}

/** Keeps the session up to date. Resolves once it is known. */
export function startSession(signal) {
  return new Promise(resolve => {
    if (session.databases.length) resolve();
    poll(signal, POLL_INTERVAL_MS, () => load(signal).then(resolve, error => {
      if (signal.aborted) return;
      // Drop the numbers of keys, which are no longer current.
      showDatabases(session.databases.map(db => ({db})));
      if (!session.databases.length) setChildren(byId('session-error'), `Cannot list the databases: ${error.message}.`);
    }));
  });
}
