// The key browser: the list of keys, next to the pane of the selected one.

import {requestJson} from './api.js';
import {isEqual, label, percentEncode, unescapeBytes} from './bytes.js';
import {showNewKeyDialog, upload} from './create.js';
import {badge, button, byId, html, muted, runAction, setChildren, syncChildren} from './dom.js';
import {formatSize} from './format.js';
import {Panel} from './poll.js';
import {session} from './session.js';
import {ValuePane} from './value.js';
import {watch} from './watch.js';

const PAGE_LENGTH = 100;
const TYPING_DELAY_MS = 150;

const list = byId('list'), prefixInput = byId('prefix'), dropZone = byId('keys');
const listPanel = new Panel('list'), valuePanel = new Panel('value');
/** The database that the list and the pane belong to. */
let db = null;
let pane = null, pageCount = 1, typingTimer = null;
let viewSignal = null, watchController = null;

/** Loads the first `pageCount` pages of keys that match the prefix. */
async function loadKeys(prefix, signal) {
  const path = `/kv?db=${db}&limit=${PAGE_LENGTH}&prefix=${percentEncode(prefix)}`, keys = [];
  let after = null;
  for (let number = 0; number < pageCount && (number === 0 || after); number += 1) {
    const page = await requestJson(after ? `${path}&after=${percentEncode(after)}` : path, {signal});
    keys.push(...page.keys);
    after = page.after;
  }
  byId('load-more').hidden = !after;
  if (keys.length) renderKeys(keys);
  else setChildren(list, html('li', {className: 'muted'}, after ? 'No matching keys so far.' : 'No matching keys.'));
}

function renderKeys(keys) {
  syncChildren(list, keys, {
    id: ({key, type}) => [key, type],
    create({key, type}) {
      const item = button(html('code', {}, label(key)), () => openKey({db, key}));
      item.append(badge(type), html('span', {className: 'muted'}));
      return html('li', {}, item);
    },
    update({firstChild: item}, {key, size}) {
      item.setAttribute('aria-current', isEqual(key, pane?.target.key));
      setChildren(item.lastChild, formatSize(size));
    },
  });
}

/** Updates the list and the pane, now and whenever their keys change. Cancels any update that is under way. */
function refresh() {
  watchController?.abort();
  if (viewSignal.aborted) return;
  const {signal} = watchController = new AbortController();
  const prefix = prefixInput.value, key = pane?.target.key ?? prefix;
  const coversPane = typeof key === 'string' && key.startsWith(prefix);
  watch(signal, db, coversPane ? prefix : '', async () => {
    const results = await Promise.all([
      listPanel.update(signal, () => loadKeys(prefix, signal)),
      valuePanel.update(signal, () => pane?.update(signal)),
    ]);
    return results.every(Boolean);
  });
}

function openKey(target) {
  // An upload can finish after the user has moved on.
  if (target.db !== db) return;
  pane = new ValuePane(target, refresh);
  valuePanel.reset();
  byId('value').replaceChildren(...pane.elements);
  byId('value').scrollIntoView({block: 'nearest'});
  refresh();
}

export function startKeys(signal, parameters) {
  viewSignal = signal;
  signal.addEventListener('abort', () => watchController.abort());
  if (db !== session.db) {
    db = session.db;
    pane = null;
    pageCount = 1;
    listPanel.reset();
    setChildren(list);
    setChildren(byId('value'), muted('Select a key to view its value.'));
  }
  listPanel.dim();
  valuePanel.dim();
  if (parameters.get('key')) openKey({db, key: unescapeBytes(parameters.get('key'))}); else refresh();
}

const uploadFiles = files => runAction(() => upload(db, prefixInput.value, [...files], openKey));

dropZone.addEventListener('dragover', event => {
  event.preventDefault();
  dropZone.classList.toggle('drag-over', session.canWrite);
});
dropZone.addEventListener('dragleave', () => dropZone.classList.remove('drag-over'));
dropZone.addEventListener('drop', event => {
  event.preventDefault();
  dropZone.classList.remove('drag-over');
  uploadFiles(event.dataTransfer.files);
});
byId('upload').addEventListener('click', () => byId('files').click());
byId('files').addEventListener('change', event => {
  uploadFiles(event.target.files);
  event.target.value = '';
});
prefixInput.addEventListener('input', () => {
  pageCount = 1;
  clearTimeout(typingTimer);
  typingTimer = setTimeout(refresh, TYPING_DELAY_MS);
});
byId('load-more').addEventListener('click', () => {
  pageCount += 1;
  refresh();
});
byId('new').addEventListener('click', () => showNewKeyDialog(db, prefixInput.value, openKey));
