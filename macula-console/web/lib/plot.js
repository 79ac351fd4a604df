// Chart of the numbers in a topic's messages. Unlike metrics, they arrive at any time and can be negative.

import { draw, h, svg } from './dom.js';
import { number, time } from './format.js';
import { sortable, sorted } from './order.js';

/** @typedef {import('../types.d.ts').Payload & {at_ms?: number, truncated?: boolean, series?: string}} Reading `series` names its line */
/** @typedef {{at: number, value: number}} Point */

/** Maximum number of lines, each of which has its own colour. */
export const SERIES_MAX = 6;

/** Width of the SVG view box, which is stretched to fit its container. */
const WIDTH = 1000;

/** A pause breaks a line if it is this many times the usual interval, and this share of the chart. */
const GAP_INTERVALS = 10;
const GAP_SHARE = 0.02;

/** Maximum number of fields taken from one message. */
const FIELDS_MAX = 100;

/** Maximum nesting depth of those fields. */
const DEPTH_MAX = 4;

/** Number of points of a line above which only isolated ones get a dot. */
const DOTS_MAX = 60;

/** Field name of a message that is a plain number. */
const WHOLE = 'value';

/** @type {WeakMap<Reading, Map<string, number>>} */
const parsed = new WeakMap();

/** Parses a message's content as JSON. MQTT clients rarely declare it as such. @param {Reading} message */
function jsonOf({ encoding, payload, truncated }) {
  if (truncated || encoding === 'base64') return undefined;
  if (encoding === 'json') return payload;
  try {
    return JSON.parse(payload);
  } catch {
    return /^\s*[+-]?\d*\.?\d+\s*$/.test(payload) ? Number(payload) : undefined;
  }
}

/** Returns the numbers in a message by field, such as `ENERGY.Power`. @param {Reading} message */
export function numbersOf(message) {
  const known = parsed.get(message);
  if (known) return known;
  /** @type {Map<string, number>} */
  const numbers = new Map();
  /** @type {(value: any, path: string[]) => void} */
  const visit = (value, path) => {
    if (numbers.size >= FIELDS_MAX) return;
    if (Number.isFinite(value)) numbers.set(path.join('.') || WHOLE, value);
    else if (value && typeof value === 'object' && path.length < DEPTH_MAX) Object.entries(value).forEach(([key, inner]) => visit(inner, [...path, key]));
  };
  visit(jsonOf(message), []);
  parsed.set(message, numbers);
  return numbers;
}

/** @param {number} value */
const tick = (value) => {
  const text = String(Number(value.toPrecision(5)));
  return text.length > 8 ? value.toExponential(1) : text;
};

/** Returns the lowest and the highest value. @param {number[]} values */
const extent = (values) => [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))];

/** Splits points at the pauses in which nothing was published. @param {Point[]} points @param {number} spanMs */
function runsOf(points, spanMs) {
  const intervals = points.slice(1).map(({ at }, before) => at - points[before].at).sort((a, b) => a - b);
  const gap = Math.max(GAP_INTERVALS * intervals[intervals.length >> 1], GAP_SHARE * spanMs);
  /** @type {Point[][]} */
  const runs = [];
  points.forEach((point, index) => (index > 0 && point.at - points[index - 1].at <= gap ? runs[runs.length - 1].push(point) : runs.push([point])));
  return runs;
}

/** Reduces a long run to the extremes of short stretches, which keeps its peaks. @param {Point[]} run */
function thinned(run) {
  const stretch = Math.floor(run.length / WIDTH);
  if (stretch < 3) return run;
  return Array.from({ length: Math.ceil(run.length / stretch) }, (_, index) => {
    const byValue = run.slice(index * stretch, (index + 1) * stretch).sort((a, b) => a.value - b.value);
    return [byValue[0], byValue[byValue.length - 1]].sort((a, b) => a.at - b.at);
  }).flat();
}

/** @param {[string, Point[]][]} lines */
function legend(lines) {
  const summary = (/** @type {Point[]} */ points) => [points[points.length - 1].value, ...extent(points.map(({ value }) => value))].map(String);
  const titles = ['Latest', 'Minimum', 'Maximum'];
  if (!lines[0][0]) return h('ul', { class: 'legend' }, summary(lines[0][1]).map((value, at) => h('li', {}, titles[at], ' ', h('strong', {}, value))));
  return h('table', { class: 'series', 'aria-label': 'Lines of the chart' },
    h('thead', {}, h('tr', {}, ['Site', ...titles].map((title) => h('th', { scope: 'col' }, title)))),
    h('tbody', {}, lines.map(([name, points], color) => h('tr', {},
      h('th', { scope: 'row' }, h('span', { class: 'swatch', 'data-line': color }), name), summary(points).map((value) => h('td', {}, value))))));
}

/** Shows each line's nearest value beside the pointer. @param {PointerEvent} event @param {[string, Point[]][]} lines @param {number[]} period */
function pointAt(event, lines, [start, end]) {
  const plot = /** @type {HTMLElement} */ (event.currentTarget);
  const { left, width } = plot.getBoundingClientRect();
  const share = Math.max(0, Math.min(1, (event.clientX - left) / width));
  const distance = (/** @type {Point} */ { at }) => Math.abs(at - start - share * (end - start));
  const values = lines.map(([name, points], color) => {
    const { at, value } = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
    return h('div', {}, h('span', { class: 'swatch', 'data-line': color }), name, ' ', h('strong', {}, tick(value)), ' ', h('small', {}, time(at)));
  });
  draw(/** @type {Element} */ (plot.lastElementChild), h('span', { class: 'cursor', style: { left: `${share * 100}%` } }),
    h('div', { class: 'readout', style: { [share < 0.5 ? 'right' : 'left']: 0 } }, values));
}

/** @param {[string, Point[]][]} lines */
function figure(lines) {
  const all = lines.flatMap(([, points]) => points);
  const [low, high] = extent(all.map(({ value }) => value));
  const [start, end] = extent(all.map(({ at }) => at));
  const place = (/** @type {Point} */ { at, value }) => {
    const x = end > start ? (at - start) / (end - start) : 1;
    const y = high > low ? (high / 2 - value / 2) / (high / 2 - low / 2) : 0.5;
    return `${(x * WIDTH).toFixed(1)} ${(y * 100).toFixed(2)}`;
  };
  const paths = lines.map(([, points], color) => {
    const runs = runsOf(points, end - start);
    const dotted = points.length > DOTS_MAX ? runs.filter((run) => run.length === 1).flat() : points;
    const kinds = { line: runs.map((run) => `M${thinned(run).map(place).join('L')}`), dots: dotted.map((point) => `M${place(point)}h0`) };
    return Object.entries(kinds).map(([kind, parts]) => svg('path', { d: parts.join(''), class: kind, 'data-line': color, 'vector-effect': 'non-scaling-stroke' }));
  });
  const ticks = high > low ? [[0, high], [50, high / 2 + low / 2], [100, low]] : [[50, low]];
  return [
    h('div', { class: 'plot', 'aria-hidden': 'true', onpointermove: (/** @type {PointerEvent} */ event) => pointAt(event, lines, [start, end]) },
      svg('svg', { viewBox: `0 0 ${WIDTH} 100`, preserveAspectRatio: 'none' }, paths),
      ticks.map(([top, value]) => h('span', { class: 'tick', style: { top: `${top}%` } }, tick(value))), h('div', { class: 'pointed' })),
    h('div', { class: 'times about', 'aria-hidden': 'true' }, time(start), end > start && [h('span', { class: 'wide' }, time((start + end) / 2)), time(end)]),
    legend(lines),
  ];
}

/** Returns the points of each series, sorted by its name. @param {Reading[]} messages @param {string} field */
function linesOf(messages, field) {
  /** @type {Map<string, Point[]>} */
  const lines = new Map();
  for (const message of messages) {
    const { series = '', at_ms: at = 0 } = message;
    const value = numbersOf(message).get(field);
    if (value === undefined) continue;
    if (!lines.has(series)) lines.set(series, []);
    lines.get(series)?.push({ at, value });
  }
  return sorted([...lines], ([name]) => sortable(name));
}

/**
 * Creates the chart, which is hidden while the messages contain no number.
 * @param {string} [title]
 * @param {{field?: string, onField?: (field: string) => void}} [options] the initial field, and a listener for the user's choice
 */
export function numberChart(title = 'Chart', { field: chosen = '', onField } = {}) {
  const element = h('div', {});
  /** @type {Reading[]} oldest first */
  let messages = [];
  let field = WHOLE;
  const onchange = (/** @type {Event} */ event) => {
    chosen = /** @type {HTMLSelectElement} */ (event.target).value;
    onField?.(chosen);
    show();
  };
  function show() {
    const timed = messages.filter(({ at_ms }) => at_ms);
    const fields = [...new Set(timed.flatMap((message) => [...numbersOf(message).keys()]))].slice(0, FIELDS_MAX);
    field = fields.includes(chosen) ? chosen : fields[0] ?? WHOLE;
    if (!fields.length) return draw(element);
    const lines = linesOf(timed, field);
    const option = (/** @type {string} */ name) => h('option', { value: name, selected: name === field, 'data-key': name }, name);
    const choice = (fields.length > 1 || field !== WHOLE) && h('select', { 'aria-label': 'Field', onchange }, fields.map(option));
    draw(element, h('section', { class: 'card' }, h('header', {}, h('h2', { class: 'wrap' }, title), choice), h('div', { class: 'chart' }, figure(lines.slice(0, SERIES_MAX))),
      lines.length > SERIES_MAX && h('p', { class: 'about' }, `The chart shows the first ${SERIES_MAX} of ${number(lines.length)} sites.`)));
  }
  return {
    element,
    /** Returns the field that is drawn. */
    field: () => field,
    update(/** @type {Reading[]} */ latest, newTitle = title) {
      messages = latest;
      title = newTitle;
      show();
    },
  };
}
