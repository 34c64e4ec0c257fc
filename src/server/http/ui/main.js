// The entry point. It shows the view that the address names, as in `#keys?db=shop`, and stops all others.

import {startCharts} from './charts.js';
import {startClients} from './clients.js';
import {startCluster, startEvents} from './cluster.js';
import {startDatabases, startLimitWarnings} from './databases.js';
import {byId, showMessage} from './dom.js';
import {startKeys} from './keys.js';
import {databaseName, findDatabase, selectDatabase, session, startSession} from './session.js';
import {showSignIn} from './signin.js';
import {startSlowLog} from './slowlog.js';
import {startTerminal} from './terminal.js';
import {startFindings, startTop} from './top.js';

const VIEWS = {
  overview: {start: signal => [startLimitWarnings, startFindings, startEvents, startCharts].forEach(start => start(signal))},
  databases: {start: startDatabases, usesSession: true},
  keys: {start: startKeys, needsSession: true, hasDatabase: true},
  terminal: {start: startTerminal, needsSession: true, hasDatabase: true},
  top: {start: startTop, usesSession: true},
  slowlog: {start: startSlowLog, usesSession: true},
  clients: {start: startClients, needsSession: true},
};

let pageController = null, viewController = null;

const isPaused = () => document.hidden || document.body.classList.contains('signed-out');

function currentRoute() {
  const [name, query] = location.hash.slice(1).split('?');
  return {name: Object.hasOwn(VIEWS, name) ? name : 'overview', parameters: new URLSearchParams(query)};
}

async function showView() {
  viewController?.abort();
  if (isPaused()) return;
  const {signal} = viewController = new AbortController();
  const {name, parameters} = currentRoute(), view = VIEWS[name];
  for (const link of document.querySelectorAll('nav a')) {
    const isCurrent = link.hash === `#${name}`;
    link.setAttribute('aria-current', isCurrent ? 'page' : 'false');
    if (isCurrent) document.title = `${link.textContent} · catstore`;
    else byId(`${link.hash.slice(1)}-view`).hidden = true;
  }
  byId('session').hidden = !view.hasDatabase;
  byId('session-error').hidden = !view.needsSession;
  if (view.usesSession) startSession(signal);
  if (view.needsSession) {
    await startSession(signal);
    if (signal.aborted) return;
    const wanted = parameters.get('db');
    selectDatabase(wanted);
    // The same key in another database must not pass for the one in the link.
    if (wanted !== null && findDatabase(wanted) === undefined) {
      parameters.delete('key');
      showMessage(`This token has no database ${wanted}.`, {isLasting: true});
    }
  }
  if (view.hasDatabase) history.replaceState(null, '', `#${name}?db=${databaseName(session.db)}`);
  byId(`${name}-view`).hidden = false;
  view.start(signal, parameters);
}

/** A hidden tab sends nothing. Browsers allow only six connections to a node, shared across all tabs. */
function followVisibility() {
  pageController?.abort();
  pageController = new AbortController();
  if (!isPaused()) startCluster(pageController.signal);
  showView();
}

addEventListener('hashchange', () => {
  showMessage('');
  document.querySelector('dialog')?.close();
  showView();
});
addEventListener('unauthorized', () => {
  showSignIn();
  followVisibility();
});
document.addEventListener('visibilitychange', followVisibility);
byId('database').addEventListener('change', event => {
  location.hash = `${currentRoute().name}?db=${event.target.value}`;
});
document.addEventListener('keydown', async event => {
  if (event.key !== '/' || event.target.closest('input, textarea, select, dialog')) return;
  event.preventDefault();
  if (currentRoute().name !== 'keys') {
    history.pushState(null, '', '#keys');
    await showView();
  }
  byId('pattern').focus();
});
followVisibility();
