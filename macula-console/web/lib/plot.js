// Chart of the numbers in a topic's messages. Unlike metrics, they arrive at any time and can be negative.

import { draw, h, svg } from './dom.js';
import { time } from './format.js';

/** @typedef {import('../types.d.ts').Payload & {at_ms?: number, truncated?: boolean}} Reading */

/** Maximum number of fields taken from one message. */
const FIELDS_MAX = 100;

/** Maximum nesting depth of those fields. */
const DEPTH_MAX = 4;

/** Number of points above which only the line is drawn. */
const DOTS_MAX = 500;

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
function numbersOf(message) {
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

/** @param {{at: number, value: number}[]} points */
function figure(points) {
  const values = points.map(({ value }) => value);
  const low = Math.min(...values);
  const high = Math.max(...values);
  const start = Math.min(...points.map(({ at }) => at));
  const end = Math.max(...points.map(({ at }) => at));
  const places = points.map(({ at, value }) => {
    const x = end > start ? (at - start) / (end - start) : 1;
    const y = high > low ? (high / 2 - value / 2) / (high / 2 - low / 2) : 0.5;
    return `${(x * 1000).toFixed(1)} ${(y * 100).toFixed(2)}`;
  });
  const paths = { line: `M${places.join('L')}`, dots: places.length > DOTS_MAX ? '' : places.map((place) => `M${place}h0`).join('') };
  const ticks = high > low ? [[0, high], [50, high / 2 + low / 2], [100, low]] : [[50, low]];
  return [
    h('div', { class: 'plot', 'aria-hidden': 'true' },
      svg('svg', { viewBox: '0 0 1000 100', preserveAspectRatio: 'none' },
        Object.entries(paths).map(([kind, d]) => svg('path', { d, class: kind, 'data-line': 0, 'vector-effect': 'non-scaling-stroke' }))),
      ticks.map(([top, value]) => h('span', { class: 'tick', style: { top: `${top}%` } }, tick(value)))),
    h('div', { class: 'times about', 'aria-hidden': 'true' }, time(start), end > start && time(end)),
    h('ul', { class: 'legend' }, Object.entries({ Latest: values[values.length - 1], Minimum: low, Maximum: high })
      .map(([name, value]) => h('li', {}, name, ' ', h('strong', {}, String(value))))),
  ];
}

/** Creates the chart, which is hidden while the messages contain no number. */
export function numberChart(title = 'Chart') {
  const element = h('div', {});
  /** @type {Reading[]} oldest first */
  let messages = [];
  let chosen = '';
  const onchange = (/** @type {Event} */ event) => {
    chosen = /** @type {HTMLSelectElement} */ (event.target).value;
    show();
  };
  function show() {
    const timed = messages.filter(({ at_ms }) => at_ms);
    const fields = [...new Set(timed.flatMap((message) => [...numbersOf(message).keys()]))].slice(0, FIELDS_MAX);
    if (!fields.length) return draw(element);
    const field = fields.includes(chosen) ? chosen : fields[0];
    const points = timed.flatMap((message) => {
      const value = numbersOf(message).get(field);
      return value === undefined ? [] : [{ at: message.at_ms ?? 0, value }];
    });
    const option = (/** @type {string} */ name) => h('option', { value: name, selected: name === field, 'data-key': name }, name);
    const choice = (fields.length > 1 || field !== WHOLE) && h('select', { 'aria-label': 'Field', onchange }, fields.map(option));
    draw(element, h('section', { class: 'card' }, h('header', {}, h('h2', {}, title), choice), h('div', { class: 'chart' }, figure(points))));
  }
  return {
    element,
    update(/** @type {Reading[]} */ latest) {
      messages = latest;
      show();
    },
  };
}
