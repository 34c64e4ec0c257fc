// A table that is updated in place.

import {button, html, muted, setChildren, syncChildren} from './dom.js';

export class Table {
  #options;
  #headers;
  #body = html('tbody');
  #note = muted();
  #rows = [];
  #sortColumn;

  /**
   * Each of `columns` has a `title`, a function `cell` that returns the contents for a row, optionally a CSS class
   * `kind`, and optionally a function `rank` by which the user can sort, highest first. `id` identifies a row, and
   * must cover everything that the row's event handlers use. `empty` is shown if there are no rows.
   */
  constructor(options) {
    this.#options = options;
    this.#sortColumn = options.columns.find(column => column.rank);
    this.#headers = options.columns.map(column => html('th', {scope: 'col', className: column.kind ?? ''},
      column.rank ? button(column.title, () => this.#sortBy(column)) : column.title));
    this.element = html('div', {className: 'table', tabIndex: 0, role: 'group', 'aria-label': options.name},
      html('table', {}, html('thead', {}, html('tr', {}, ...this.#headers)), this.#body), this.#note);
  }

  show(rows) {
    const {columns, id, empty, maxRows = Infinity} = this.#options, rank = this.#sortColumn?.rank;
    this.#rows = rows;
    this.#headers.forEach((header, index) => {
      header.ariaSort = columns[index] === this.#sortColumn ? 'descending' : null;
    });
    const sorted = rank ? rows.toSorted((a, b) => rank(b) - rank(a)) : rows;
    syncChildren(this.#body, sorted.slice(0, maxRows), {
      id,
      create: () => html('tr', {},
        ...columns.map(({title, kind = ''}) => html('td', {className: kind, 'data-label': title}))),
      update: ({cells}, row) => columns.forEach(({cell}, index) => setChildren(cells[index], ...[cell(row)].flat())),
    });
    this.#note.hidden = rows.length > 0 && rows.length <= maxRows;
    setChildren(this.#note, this.#note.hidden ? '' : rows.length ? `Showing ${maxRows} of ${rows.length}.` : empty);
  }

  #sortBy(column) {
    this.#sortColumn = column;
    this.show(this.#rows);
  }
}
