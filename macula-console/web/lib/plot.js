// Chart of the numbers and states in a topic's messages. Unlike metrics, they arrive at any time and can be negative.

import { line as preview } from './contents.js';
import { draw, h, svg } from './dom.js';
import { contentOf, WHOLE } from './fields.js';
import { count, duration, number, time } from './format.js';
import { merged, SERIES_MAX, TopicSummary } from './intervals.js';

/** @typedef {import('./intervals.js').Interval} Interval */
/** @typedef {import('./intervals.js').FieldSummary} FieldSummary */
/** @typedef {{name: string, intervals: Interval[]}} Line */
/** @typedef {{start: number, end: number}} Period in Unix milliseconds */
/** @typedef {(at: number, value: number) => string} Place returns the coordinates of a point */
/** @typedef {(value: number) => string} Label */

/** Width of the SVG view box, which is stretched to fit its container. */
const WIDTH = 1000;

/** A pause breaks a line if it is this many times the usual one, and this share of the chart. */
const GAP_INTERVALS = 10;
const GAP_SHARE = 0.02;

/** Number of points of a line above which only isolated ones get a dot. */
const DOTS_MAX = 60;

/** Share of its lane that a site's states take. The rest keeps the lanes apart. */
const LANE_SHARE = 0.55;

/** @type {Label} */
const tick = (value) => {
  const text = String(Number(value.toPrecision(5)));
  return text.length > 8 ? value.toExponential(1) : text;
};

/** @param {Interval} interval */
const middleOf = ({ first_ms, last_ms }) => (first_ms + last_ms) / 2;

/** Splits a line at the pauses in which nothing was published. @param {Interval[]} intervals @param {number} spanMs */
function runsOf(intervals, spanMs) {
  const steps = intervals.slice(1).map((interval, before) => middleOf(interval) - middleOf(intervals[before]));
  const gap = Math.max(GAP_INTERVALS * steps.toSorted((a, b) => a - b)[steps.length >> 1], GAP_SHARE * spanMs);
  /** @type {Interval[][]} */
  const runs = [];
  intervals.forEach((interval, at) => (at > 0 && steps[at - 1] <= gap ? runs[runs.length - 1].push(interval) : runs.push([interval])));
  return runs;
}

/** Returns the paths of a number: the range of each interval, and a line through the means. @param {Interval[]} intervals @param {number} spanMs @param {Place} place */
function numberPaths(intervals, spanMs, place) {
  const runs = runsOf(intervals, spanMs);
  const points = (/** @type {Interval[]} */ run, /** @type {'low' | 'mean' | 'high'} */ level) => run.map((it) => place(middleOf(it), it[level])).join('L');
  const dotted = intervals.length > DOTS_MAX ? runs.filter((run) => run.length === 1).flat() : intervals;
  return {
    range: runs.filter((run) => run.some(({ low, high }) => low < high)).map((run) => `M${points(run, 'high')}L${points(run.toReversed(), 'low')}Z`),
    line: runs.map((run) => `M${points(run, 'mean')}`),
    dots: dotted.map((interval) => `M${points([interval], 'mean')}h0`),
  };
}

/** Returns the paths of a state, which lasts until the next message. @param {Interval[]} intervals @param {Place} place */
function statePaths(intervals, place) {
  const steps = intervals.flatMap(({ first_ms, last_ms, low, high, latest }, at) =>
    [place(first_ms, intervals[at - 1]?.latest ?? low), place(first_ms, low), place(first_ms, high), place(first_ms, latest), place(last_ms, latest)]);
  const dotted = intervals.length > DOTS_MAX ? [] : intervals;
  const ground = [intervals[intervals.length - 1].last_ms, intervals[0].first_ms].map((at) => place(at, 0));
  return { area: [`M${[...steps, ...ground].join('L')}Z`], line: [`M${steps.join('L')}`], dots: dotted.map(({ last_ms, latest }) => `M${place(last_ms, latest)}h0`) };
}

/** @param {Line[]} lines @param {Label} label */
function legend(lines, label) {
  const summary = (/** @type {Line} */ { intervals }) => {
    const { latest, low, high } = intervals.reduce(merged);
    return [latest, low, high].map(label);
  };
  const titles = ['Latest', 'Minimum', 'Maximum'];
  if (!lines[0].name) return h('ul', { class: 'legend' }, summary(lines[0]).map((value, at) => h('li', {}, titles[at], ' ', h('strong', {}, value))));
  return h('table', { class: 'series', 'aria-label': 'Lines of the chart' },
    h('thead', {}, h('tr', {}, ['Site', ...titles].map((title) => h('th', { scope: 'col' }, title)))),
    h('tbody', {}, lines.map((line, color) => h('tr', {},
      h('th', { scope: 'row' }, h('span', { class: 'swatch', 'data-line': color }), line.name), summary(line).map((value) => h('td', {}, value))))));
}

/** Shows each line's nearest interval beside the pointer. @param {PointerEvent} event @param {Line[]} lines @param {Period} period @param {Label} label */
function pointAt(event, lines, { start, end }, label) {
  const plot = /** @type {HTMLElement} */ (event.currentTarget);
  const { left, width } = plot.getBoundingClientRect();
  const share = Math.max(0, Math.min(1, (event.clientX - left) / width));
  const distance = (/** @type {Interval} */ interval) => Math.abs(middleOf(interval) - start - share * (end - start));
  const values = lines.map(({ name, intervals }, color) => {
    const { first_ms, low, high } = intervals.reduce((best, interval) => (distance(interval) < distance(best) ? interval : best));
    return h('div', {}, h('span', { class: 'swatch', 'data-line': color }), name, ' ',
      h('strong', {}, label(low), high > low && ` to ${label(high)}`), ' ', h('small', {}, time(first_ms)));
  });
  draw(/** @type {Element} */ (plot.lastElementChild), h('span', { class: 'cursor', style: { left: `${share * 100}%` } }),
    h('div', { class: 'readout', style: { [share < 0.5 ? 'right' : 'left']: 0 } }, values));
}

/** @param {FieldSummary} field @param {Period} [period] the least that the time axis covers */
function figure(field, period) {
  const { states } = field;
  const { lines, lengthMs } = field.aligned();
  const intervals = lines.flatMap((line) => line.intervals);
  const all = intervals.reduce(merged);
  const { low, high } = states ? { low: 0, high: 1 } : all;
  const start = Math.min(all.first_ms, period?.start ?? Infinity);
  const end = Math.max(all.last_ms, period?.end ?? 0);
  // Lines of states would hide each other, so each has a lane.
  const lanes = states ? lines.length : 1;
  const topOf = (/** @type {number} */ value, /** @type {number} */ lane) => {
    const share = high > low ? (high / 2 - value / 2) / (high / 2 - low / 2) : 0.5;
    return lanes > 1 ? (100 * (lane + share * LANE_SHARE)) / (lanes - 1 + LANE_SHARE) : 100 * share;
  };
  const paths = lines.map((line, color) => {
    /** @type {Place} */
    const place = (at, value) => `${((end > start ? (at - start) / (end - start) : 1) * WIDTH).toFixed(1)} ${topOf(value, color).toFixed(2)}`;
    return Object.entries(states ? statePaths(line.intervals, place) : numberPaths(line.intervals, end - start, place))
      .map(([kind, parts]) => svg('path', { d: parts.join(''), class: kind, 'data-line': color, 'vector-effect': 'non-scaling-stroke' }));
  });
  /** @type {Label} */
  const label = (value) => states?.[value] ?? tick(value);
  const levels = [...new Set(states ? [high, low] : [high, high / 2 + low / 2, low])];
  const ticks = Array.from({ length: lanes }, (_, lane) => levels.map((value) => [topOf(value, lane), value])).flat();
  return [
    h('div', { class: states ? 'plot states' : 'plot', 'aria-hidden': 'true', onpointermove: (/** @type {PointerEvent} */ event) => pointAt(event, lines, { start, end }, label) },
      svg('svg', { viewBox: `0 0 ${WIDTH} 100`, preserveAspectRatio: 'none' }, paths),
      ticks.map(([top, value]) => h('span', { class: 'tick', style: { top: `${top}%` } }, label(value))), h('div', { class: 'pointed' })),
    h('div', { class: 'times about', 'aria-hidden': 'true' }, time(start), end > start && [h('span', { class: 'wide' }, time((start + end) / 2)), time(end)]),
    legend(lines, (value) => states?.[value] ?? String(value)),
    !states && lengthMs > 1 && intervals.some((it) => it.low < it.high)
      && h('p', { class: 'about' }, `A band spans the minimum and maximum of each ${duration(lengthMs)}, and its line is the mean.`),
  ];
}

/** Explains why a reading has nothing to draw. @param {import('./intervals.js').Reading} reading */
function obstacleOf(reading) {
  const content = contentOf(reading);
  if (content === undefined) return 'The readings are binary data.';
  if (content === '') return 'The readings are empty.';
  const kind = content && typeof content === 'object' ? 'JSON without such a field' : 'other text';
  return [`The readings are ${kind}, as in `, h('code', { class: 'wrap' }, preview(reading)), '.'];
}

/**
 * Creates the chart.
 * @param {string} [title]
 * @param {object} [options]
 * @param {string} [options.field] the initial field
 * @param {(field: string) => void} [options.onField] a listener for the user's choice
 * @param {boolean} [options.isOptional] whether to hide the chart instead of explaining why there is nothing to draw
 */
export function numberChart(title = 'Chart', { field: chosen = '', onField, isOptional = false } = {}) {
  const element = h('div', {});
  let summary = new TopicSummary();
  /** @type {Period | undefined} */
  let period;
  let name = WHOLE;
  const onchange = (/** @type {Event} */ event) => {
    chosen = /** @type {HTMLSelectElement} */ (event.target).value;
    onField?.(chosen);
    show();
  };
  const card = (/** @type {import('./dom.js').Child} */ choice, /** @type {import('./dom.js').Child[]} */ ...children) =>
    h('section', { class: 'card' }, h('header', {}, h('h2', { class: 'wrap' }, title), choice), children);
  function show() {
    const names = [...summary.fields.keys()];
    name = names.includes(chosen) ? chosen : names[0] ?? WHOLE;
    const field = summary.fields.get(name);
    if (!field) {
      return draw(element, !isOptional && summary.undrawn && card(null,
        h('p', { class: 'about' }, 'There is no chart, because it needs numbers or states such as ON and OFF. ', obstacleOf(summary.undrawn))));
    }
    const option = (/** @type {string} */ each) => h('option', { value: each, selected: each === name, 'data-key': each }, each);
    const notes = [
      chosen && chosen !== name && `No reading has a number or state in the field “${chosen}”.`,
      field.series.size > SERIES_MAX && `The chart shows the first ${SERIES_MAX} of ${number(field.series.size)} sites.`,
      !isOptional && field.count < summary.count && `The chart leaves out ${count(summary.count - field.count, 'message')} without a number or state in this field.`,
    ].filter(Boolean);
    draw(element, card((names.length > 1 || name !== WHOLE) && h('select', { 'aria-label': 'Field', onchange }, names.map(option)),
      h('div', { class: 'chart' }, figure(field, period)), notes.length > 0 && h('p', { class: 'about wrap' }, notes.join(' '))));
  }
  return {
    element,
    /** Returns the field that is drawn. */
    field: () => name,
    /** @param {TopicSummary} latest @param {{title?: string, period?: Period}} [view] */
    update(latest, view = {}) {
      summary = latest;
      title = view.title ?? title;
      period = view.period;
      show();
    },
  };
}
