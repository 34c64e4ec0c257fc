// Dialogs and their fields. A field has an `element`, and a function `read` that returns its value or throws.

import {escapeBytes, isText, unescapeBytes} from './bytes.js';
import {button, html} from './dom.js';

let fieldCount = 0;

function labeled(title, control, ...extras) {
  control.id = `field-${++fieldCount}`;
  return html('div', {className: 'field'}, html('label', {htmlFor: control.id}, title), control, ...extras);
}

export function textField(title, value = '', properties = {}) {
  const input = html('input', {value, autocomplete: 'off', autocapitalize: 'off', spellcheck: false, ...properties});
  return {element: labeled(title, input), read: () => input.value};
}

export function choiceField(title, choices, initial = choices[0]) {
  const select = html('select', {}, ...choices.map(choice => html('option', {selected: choice === initial}, choice)));
  return {element: labeled(title, select), read: () => select.value};
}

/** Its value is a positive number of seconds, or empty. */
export function ttlField(seconds = '') {
  const field = textField('TTL in seconds', seconds, {type: 'number', min: 1, max: 1e10, placeholder: 'Never expires'});
  return {...field, read: () => field.read() && String(Number(field.read()))};
}

/** Edits arbitrary bytes, either as text or with the escapes of redis-cli. */
export function bytesField(title, initial = '', {rows = 4, readOnly = false} = {}) {
  const properties = {readOnly, autocomplete: 'off', autocapitalize: 'off', spellcheck: false};
  const input = rows > 1 ? html('textarea', {...properties, rows}) : html('input', properties);
  const escapes = html('input', {type: 'checkbox'});
  const parse = isEscaped => isEscaped ? unescapeBytes(input.value) : input.value;
  function write(bytes, wantsEscapes = false) {
    // A textarea strips carriage returns, and an input also strips line feeds.
    escapes.checked = wantsEscapes || !isText(bytes) || (rows > 1 ? /\r/ : /[\r\n]/).test(bytes);
    input.value = escapes.checked ? escapeBytes(bytes) : bytes;
  }
  escapes.onchange = () => write(parse(!escapes.checked), escapes.checked);
  write(initial);
  const hint = 'Write bytes as \\xff, \\n or \\\\. Binary data is always shown this way.';
  const toggle = html('label', {className: 'escapes muted', title: hint}, escapes, '\\x escapes');
  return {element: labeled(title, input, toggle), read: () => parse(escapes.checked), write};
}

export const elementsOf = fields => fields.map(field => field.element);
export const valuesOf = fields => fields.map(field => field.read());

/** Shows a form until `submit`, which is given the fields' values, succeeds. An error keeps what the user typed. */
export function showDialog({title, action, fields, submit}) {
  const problem = html('p', {className: 'notice', role: 'alert'});
  const submitButton = html('button', {className: 'primary'}, action);
  async function onsubmit(event) {
    event.preventDefault();
    submitButton.disabled = true;
    try {
      await submit(...valuesOf(fields));
      dialog.close();
    } catch (error) {
      problem.textContent = `Error: ${error.message}`;
    }
    submitButton.disabled = false;
  }
  const dialog = html('dialog', {'aria-label': title, onclose: () => dialog.remove()},
    html('form', {className: 'stack', onsubmit}, html('h2', {}, title), ...elementsOf(fields), problem,
      html('div', {className: 'buttons'}, submitButton, button('Cancel', () => dialog.close()))));
  document.body.append(dialog);
  dialog.showModal();
}
