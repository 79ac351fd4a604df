// Sortable, filterable tables with keyboard navigation. Only visible rows are rendered, which keeps tables
// with 10,000 rows fast.

import { draw, h } from './dom.js';
import { number } from './format.js';
import { sortable, sorted } from './order.js';
import { here, note } from './route.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * @template R
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: R) => Child} show
 * @property {(row: R) => string | number} [by] sort key, also searched if it is a string; defaults to the cell's text
 * @property {'number' | 'mono' | 'wrap'} [kind]
 * @property {string} [width] CSS width; columns without one share the remaining space
 * @property {boolean | 'wider' | 'widest'} [wide] hidden on phones; `wider` also on tablets, and `widest` on laptops
 */

/**
 * @template R
 * @typedef {object} Options
 * @property {Column<R>[]} columns
 * @property {(row: R) => string} key
 * @property {Iterable<R>} [rows] initial rows; `update` replaces them
 * @property {string} label accessible name of the table
 * @property {string | false} [filter] placeholder of the filter input; omit it to hide the input
 * @property {() => void} [onsearch] called when the filter changes. If set, the caller filters, sorts and counts the rows
 * @property {string} [param] URL parameter that stores the filter; defaults to `q`
 * @property {(row: R) => string} [href] link target of a row
 * @property {(row: R) => void} [open] click handler for rows without `href`
 * @property {[number, 'ascending' | 'descending']} [sort] initial sort column and order
 * @property {Child} [empty] content shown when there are no rows
 * @property {Child} [tools] controls shown next to the filter input
 */

/** Maximum number of rows rendered without virtual scrolling. */
const FULL_RENDER_MAX = 120;

/** Number of extra rows rendered above and below the viewport. */
const MARGIN = 12;

/**
 * @template R
 * @param {Options<R>} options
 */
export function table(options) {
  return new Table(options);
}

/** @template R */
export class Table {
  /** @param {Options<R>} options */
  constructor(options) {
    this.options = options;
    const [column, order] = options.sort ?? [0, 'ascending'];
    this.column = column;
    this.order = order;
    /** @type {R[]} */
    this.all = [];
    /** @type {number[]} indices into `all` of the matching rows, in display order */
    this.indices = [];
    /** @type {R[]} the matching rows, in display order */
    this.shown = [];
    /** @type {Map<string, {row: R, element: HTMLTableRowElement}>} */
    this.drawn = new Map();
    /** @type {WeakMap<any, string | number>} cached sort keys for the current sort column */
    this.keys = new WeakMap();
    /** @type {WeakMap<any, string>} cached search text of each row */
    this.texts = new WeakMap();
    this.height = 34;
    /** Whether `height` has been measured. Measuring forces a layout, so it is not repeated. */
    this.isMeasured = false;
    this.isKnown = false;
    const { columns, label, filter, param = 'q', tools } = options;
    this.param = param;
    this.words = filter ? (here().params.get(param) ?? '') : '';
    this.field = h('input', { type: 'search', class: 'filter', placeholder: filter, 'aria-label': filter, value: this.words, oninput: () => this.search(this.field.value) });
    this.count = h('span', { class: 'count' });
    this.head = h('thead');
    this.body = h('tbody', { onkeydown: (/** @type {KeyboardEvent} */ event) => this.press(event), onclick: follow });
    this.none = h('div', {}, h('div', { class: 'empty late' }, 'Waiting for the node …'));
    const widths = columns.map(({ width, wide }) => h('col', { class: classes(undefined, wide), style: width ? { width } : {} }));
    this.element = h('div', { class: 'table' },
      (filter || tools) && h('div', { class: 'bar' }, filter && this.field, tools, this.count),
      h('table', { 'aria-label': label }, h('colgroup', {}, widths), this.head, this.body), this.none);
    this.drawHead();
    this.watch();
    if (options.rows) this.update(options.rows);
  }

  /** Re-renders the visible rows on scroll and resize, until the table is removed from the page. */
  watch() {
    let [wasConnected, isWaiting] = [false, false];
    const ends = new AbortController();
    const refresh = () => {
      isWaiting = false;
      if (wasConnected && !this.element.isConnected) ends.abort();
      wasConnected = this.element.isConnected;
      if (wasConnected && this.shown.length > FULL_RENDER_MAX) this.drawBody();
    };
    const onMove = () => {
      if (!isWaiting) requestAnimationFrame(refresh);
      isWaiting = true;
    };
    document.addEventListener('scroll', onMove, { capture: true, passive: true, signal: ends.signal });
    addEventListener('resize', () => {
      this.isMeasured = false;
      onMove();
    }, { signal: ends.signal });
  }

  /**
   * Replaces the rows. Row objects that were already displayed are not rendered again.
   * @param {Iterable<R>} rows
   */
  update(rows) {
    const before = this.all;
    this.all = [...rows];
    const isFirst = !this.isKnown;
    this.isKnown = true;
    if (isFirst || this.options.onsearch || !this.isInOrder(before)) return this.arrange();
    this.shown = this.indices.map((at) => this.all[at]);
    this.drawBody();
  }

  /**
   * Returns whether the new rows sort and filter exactly like the old ones. Most updates do not move any row.
   * @param {R[]} before
   */
  isInOrder(before) {
    const column = this.options.columns[this.column];
    const matches = this.matcher();
    const isAlike = (/** @type {R} */ row, /** @type {R} */ old) =>
      this.textOf(row, column) === this.textOf(old, column) && matches(row) === matches(old);
    return this.all.length === before.length && this.all.every((row, at) => row === before[at] || isAlike(row, before[at]));
  }

  /**
   * Shows only rows that contain all of `words`. A word starting with `-` excludes rows instead.
   * @param {string} words
   */
  search(words) {
    if (this.field.value !== words) this.field.value = words;
    this.words = words;
    note(this.param, words);
    if (this.options.onsearch) this.options.onsearch();
    else this.arrange();
  }

  /** Returns the sort key of a row. @param {R} row */
  keyOf(row) {
    let key = this.keys.get(row);
    if (key === undefined) {
      const text = this.textOf(row, this.options.columns[this.column]);
      key = typeof text === 'number' ? text : sortable(text);
      this.keys.set(row, key);
    }
    return key;
  }

  /** Returns the searchable text of a row. @param {R} row */
  wordsOf(row) {
    let words = this.texts.get(row);
    if (words === undefined) {
      const texts = this.options.columns.map((column) => this.textOf(row, column));
      words = texts.filter((text) => typeof text === 'string').join(' ').toLowerCase();
      this.texts.set(row, words);
    }
    return words;
  }

  /**
   * @param {R} row
   * @param {Column<R>} column
   */
  textOf(row, { by, show }) {
    return by ? by(row) : plain(show(row));
  }

  /** Returns a predicate for the current filter. @returns {(row: R) => boolean} */
  matcher() {
    if (!this.words.trim()) return () => true;
    const matches = wordMatcher(this.words);
    return (row) => matches(this.wordsOf(row));
  }

  /** Filters, sorts and draws. */
  arrange() {
    if (this.options.onsearch) {
      this.shown = this.all;
      return this.drawBody();
    }
    const matches = this.matcher();
    const indices = [...this.all.keys()].filter((at) => matches(this.all[at]));
    this.indices = sorted(indices, (at) => this.keyOf(this.all[at]), this.order);
    this.shown = this.indices.map((at) => this.all[at]);
    const [some, all] = [number(this.shown.length), number(this.all.length)];
    draw(this.count, this.shown.length === this.all.length ? all : `${some} of ${all}`);
    this.drawBody();
  }

  drawHead() {
    const heading = (/** @type {Column<R>} */ { title, kind, wide }, /** @type {number} */ at) => {
      if (this.options.onsearch) return h('th', { scope: 'col', class: classes(kind, wide) }, title);
      const isSorted = at === this.column;
      const onclick = () => this.sort(at);
      return h('th', { scope: 'col', class: classes(kind, wide), 'aria-sort': isSorted ? this.order : undefined },
        title && h('button', { type: 'button', onclick }, title, h('span', { class: 'order', 'aria-hidden': 'true' }, isSorted && (this.order === 'ascending' ? '▴' : '▾'))));
    };
    draw(this.head, h('tr', {}, this.options.columns.map(heading)));
  }

  /** @param {number} column */
  sort(column) {
    const isOther = column !== this.column;
    const first = this.options.columns[column].kind === 'number' ? 'descending' : 'ascending';
    this.order = isOther ? first : this.order === 'ascending' ? 'descending' : 'ascending';
    this.column = column;
    this.keys = new WeakMap();
    this.drawHead();
    this.arrange();
  }

  /** Returns the half-open range of rows to render. */
  range() {
    const { length } = this.shown;
    if (length <= FULL_RENDER_MAX) return [0, length];
    const above = -this.body.getBoundingClientRect().top / this.height;
    const first = Math.max(0, Math.min(Math.floor(above), length) - MARGIN);
    return [first, Math.min(length, first + Math.ceil(innerHeight / this.height) + 2 * MARGIN)];
  }

  drawBody() {
    const [first, end] = this.range();
    const before = this.drawn;
    this.drawn = new Map();
    const elements = this.shown.slice(first, end).map((row, at) => this.drawRow(row, first + at, before));
    const space = (/** @type {number} */ rows, /** @type {string} */ key) =>
      rows > 0 && h('tr', { class: 'space', 'aria-hidden': 'true', 'data-key': key, style: { height: `${rows * this.height}px` } });
    draw(this.body, space(first, '\u0000above'), elements, space(this.shown.length - end, '\u0000below'));
    if (!this.isMeasured && elements.length && this.shown.length > FULL_RENDER_MAX) {
      this.height = elements[0].offsetHeight || this.height;
      this.isMeasured = elements[0].offsetHeight > 0;
    }
    draw(this.none, this.isKnown && !this.shown.length && this.nothing());
  }

  nothing() {
    if (!this.all.length && !(this.options.onsearch && this.words.trim())) return h('div', { class: 'empty' }, this.options.empty ?? 'No entries.');
    return h('div', { class: 'empty' }, h('p', {}, 'Nothing matches ', h('q', {}, this.words), '.'));
  }

  /**
   * @param {R} row
   * @param {number} at
   * @param {Map<string, {row: R, element: HTMLTableRowElement}>} before
   */
  drawRow(row, at, before) {
    const { columns, key, href, open } = this.options;
    const name = key(row);
    const known = before.get(name);
    const element = known?.element ?? h('tr', { 'data-key': name });
    if (known?.row !== row) {
      const cells = columns.map(({ show, kind, wide }, column) => {
        const content = show(row);
        const link = column > 0 ? content : href ? h('a', { class: 'open', href: href(row) }, content)
          : open ? h('button', { type: 'button', class: 'open', onclick: () => open(row) }, content) : content;
        return h('td', { class: classes(kind, wide) }, link);
      });
      draw(element, ...cells);
    }
    if (this.shown.length > FULL_RENDER_MAX) element.setAttribute('aria-rowindex', String(at + 2));
    this.drawn.set(name, { row, element });
    return element;
  }

  /** Handles keyboard navigation between rows. @param {KeyboardEvent} event */
  press(event) {
    const row = /** @type {Element} */ (event.target).closest('tr');
    const name = row?.dataset.key;
    if (!row || name === undefined || event.ctrlKey || event.altKey || event.metaKey) return;
    const at = this.shown.findIndex((row) => this.options.key(row) === name);
    const page = Math.max(1, Math.floor(innerHeight / this.height) - 4);
    const moves = { ArrowDown: at + 1, ArrowUp: at - 1, PageDown: at + page, PageUp: at - page, Home: 0, End: this.shown.length - 1 };
    const wanted = moves[/** @type {keyof typeof moves} */ (event.key)];
    if (wanted === undefined || at < 0) return;
    event.preventDefault();
    this.focus(Math.max(0, Math.min(wanted, this.shown.length - 1)));
  }

  /** @param {number} at */
  focus(at) {
    const key = this.options.key(this.shown[at]);
    if (!this.drawn.has(key)) {
      const top = this.body.getBoundingClientRect().top + at * this.height;
      document.scrollingElement?.scrollBy(0, top - innerHeight / 2);
      this.drawBody();
    }
    const element = this.drawn.get(key)?.element;
    /** @type {HTMLElement | null | undefined} */ (element?.querySelector('a, button'))?.focus();
    element?.scrollIntoView({ block: 'nearest' });
  }
}

/**
 * Returns a predicate for lower-case text, as described at `Table.search`.
 * @param {string} filter
 * @returns {(text: string) => boolean}
 */
export function wordMatcher(filter) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return (text) => words.every((word) => (word.length > 1 && word.startsWith('-') ? !text.includes(word.slice(1)) : text.includes(word)));
}

/** Forwards a click anywhere in a row to the link in its first cell. @param {MouseEvent} event */
function follow(event) {
  const target = /** @type {Element} */ (event.target);
  if (target.closest('a, button, input, summary') || getSelection()?.toString()) return;
  /** @type {HTMLElement | null | undefined} */ (target.closest('tr')?.querySelector('.open'))?.click();
}

/**
 * @param {string} [kind]
 * @param {boolean | string} [wide]
 */
const classes = (kind, wide) => [kind, wide === true ? 'wide' : wide].filter(Boolean).join(' ') || undefined;

/** @param {Child} child @returns {string} */
function plain(child) {
  if (child === null || child === undefined || typeof child === 'boolean') return '';
  if (Array.isArray(child)) return child.map(plain).join(' ');
  return child instanceof Node ? (child.textContent ?? '') : String(child);
}
