// The key browser: the tree of keys, next to the pane of the selected one.

import {isEqual, percentEncode, unescapeBytes} from './bytes.js';
import {keyHash, keyLink} from './cells.js';
import {showNewKeyDialog, upload} from './create.js';
import {badge, byId, html, muted, runAction, setChildren, setOptions} from './dom.js';
import {formatSize, plural} from './format.js';
import {Panel} from './poll.js';
import {databaseName, session} from './session.js';
import {Table} from './table.js';
import {Folder} from './tree.js';
import {TYPES} from './types.js';
import {ValuePane} from './value.js';
import {watch} from './watch.js';

const TYPING_DELAY_MS = 150;

const patternInput = byId('pattern'), typeSelect = byId('key-type'), dropZone = byId('keys');
const listPanel = new Panel('list'), valuePanel = new Panel('value');
const largestTable = new Table({
  name: 'Largest keys',
  id: entry => entry.name,
  columns: [
    {title: 'Key', kind: 'text', cell: entry => keyLink({db, key: entry.name})},
    {title: 'Type', cell: entry => badge(entry.type)},
    {title: 'Size', kind: 'number', cell: entry => formatSize(entry.bytes)},
  ],
});
const largestKeys = html('div', {}, html('h3', {}, 'Largest keys'), largestTable.element);
const tree = {
  query: null,
  signal: null,
  isSelected: key => isEqual(key, pane?.target.key),
  openKey: key => openKey({db, key}),
  refresh,
  onProgress: showSummary,
};
/** The database that the tree and the pane belong to. */
let db = null;
let root = null, pane = null, typingTimer = null, watchController = null;

/** Returns the text of the filter up to its first wildcard. */
const fixedPrefix = () => patternInput.value.split(/[*?[\\]/)[0];

function currentQuery() {
  const text = patternInput.value, pattern = text === fixedPrefix() ? `${text}*` : text;
  return [`db=${db}`, text && `pattern=${percentEncode(pattern)}`, typeSelect.value && `type=${typeSelect.value}`]
    .filter(Boolean).join('&');
}

function showSummary() {
  const {keys, bytes, largest = []} = root.summary ?? {};
  setChildren(byId('key-count'), keys ? `${plural(keys, 'key')}, ${formatSize(bytes)}` : '');
  largestKeys.hidden = !keys;
  largestTable.show(largest);
}

/** Updates the tree and the pane, now and whenever their keys change. Cancels any update that is under way. */
function refresh() {
  watchController?.abort();
  if (tree.signal.aborted) return;
  if (tree.query !== currentQuery()) {
    tree.query = currentQuery();
    root?.close();
    root = new Folder(tree);
    listPanel.reset();
    byId('list').replaceChildren(root.element);
    showSummary();
  }
  const {signal} = watchController = new AbortController();
  const prefix = fixedPrefix(), key = pane?.target.key ?? prefix;
  const coversPane = typeof key === 'string' && key.startsWith(prefix);
  watch(signal, db, coversPane ? prefix : '', async () => {
    const results = await Promise.all([
      listPanel.update(signal, () => root.update(signal)),
      valuePanel.update(signal, () => pane?.update(signal)),
    ]);
    return results.every(Boolean);
  });
}

function openKey(target) {
  const link = keyHash({db: databaseName(target.db), key: target.key});
  history.replaceState(null, '', link);
  pane = new ValuePane(target, link, newKey => {
    root.invalidate(target.key);
    if (newKey === undefined) refresh(); else openNewKey({db: target.db, key: newKey});
  });
  valuePanel.reset();
  byId('value').replaceChildren(...pane.elements);
  byId('value').scrollIntoView({block: 'nearest'});
  refresh();
}

function openNewKey(target) {
  // An upload can finish after the user has moved on.
  if (target.db !== db || tree.signal.aborted) return;
  root.invalidate(target.key);
  openKey(target);
}

export function startKeys(signal, parameters) {
  tree.signal = signal;
  signal.addEventListener('abort', () => watchController.abort());
  if (db !== session.db) {
    db = session.db;
    pane = null;
    byId('value').replaceChildren(largestKeys, muted('Select a key to view its value.'));
  }
  listPanel.dim();
  valuePanel.dim();
  if (parameters.get('key')) openKey({db, key: unescapeBytes(parameters.get('key'))}); else refresh();
}

const uploadFiles = files => runAction(() => upload(db, fixedPrefix(), [...files], openNewKey));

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
patternInput.addEventListener('input', () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(refresh, TYPING_DELAY_MS);
});
setOptions(typeSelect, [['', 'All types'], ...['string', ...Object.keys(TYPES)].map(type => [type, type])]);
typeSelect.addEventListener('change', refresh);
byId('new').addEventListener('click', () => showNewKeyDialog(db, fixedPrefix(), openNewKey));
