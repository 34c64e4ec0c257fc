// DOM helpers. Keys, values and client names are untrusted, so they are inserted as text and never parsed as HTML.

const MESSAGE_MS = 6000;

export const byId = id => document.getElementById(id);

export function html(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name in element) element[name] = value; else element.setAttribute(name, value);
  }
  element.append(...children.filter(child => child != null));
  return element;
}

export function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

export const muted = (...children) => html('p', {className: 'muted'}, ...children);
export const badge = name => html('span', {className: 'badge', 'data-tint': name}, name);

export const button = (label, action, className = '') =>
  html('button', {type: 'button', className, onclick: () => runAction(action)}, label);

/** Returns a button that copies the text of `input`. The clipboard API is missing on plain HTTP. */
export function copyButton(input) {
  const element = button('Copy', async () => {
    input.select();
    if (navigator.clipboard) await navigator.clipboard.writeText(input.value); else document.execCommand('copy');
    element.textContent = 'Copied';
  }, 'primary');
  return element;
}

export function progressBar(percent, className = '') {
  const fill = html('i', {className});
  fill.style.width = `${percent}%`;
  return html('div', {className: 'progress'}, fill);
}

/** Replaces the children only if they differ, because that loses the focus and the user's text selection. */
export function setChildren(parent, ...children) {
  const wanted = [...html('div', {}, ...children.filter(child => child !== '')).childNodes];
  const current = parent.childNodes;
  if (wanted.length !== current.length || wanted.some((node, index) => !node.isEqualNode(current[index]))) {
    parent.replaceChildren(...wanted);
  }
}

const childIds = new WeakMap();

/** Keeps one child per item, in place, to preserve the focus and avoid replacing an element that is being clicked. */
export function syncChildren(parent, items, {id, create, update}) {
  const unused = new Map([...parent.children].map(child => [childIds.get(child), child]));
  const children = items.map(item => {
    const itemId = JSON.stringify(id(item)), child = unused.get(itemId) ?? create(item);
    unused.delete(itemId);
    childIds.set(child, itemId);
    update(child, item);
    return child;
  });
  const kept = new Set(children);
  for (const child of [...parent.children]) if (!kept.has(child)) child.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling; else parent.insertBefore(child, next);
  }
}

/** Sets the options of a `select` element to `[value, label]` pairs, without disturbing the user's choice. */
export function setOptions(select, options) {
  syncChildren(select, options, {
    id: ([value]) => value,
    create: ([value]) => html('option', {value}),
    update: (option, [, label]) => setChildren(option, label),
  });
}

let messageTimer = null;

export function showMessage(text, {isLasting = false} = {}) {
  byId('message').textContent = text;
  clearTimeout(messageTimer);
  if (text && !isLasting) messageTimer = setTimeout(showMessage, MESSAGE_MS, '');
}

/** Runs a user action and displays the error if it fails. */
export async function runAction(action) {
  try {
    showMessage('');
    await action();
  } catch (error) {
    showMessage(`Error: ${error.message}`, {isLasting: true});
  }
}
