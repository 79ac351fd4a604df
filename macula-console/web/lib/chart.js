// Time series charts.

import { draw, h, svg } from './dom.js';
import { bytes, compact, duration, time } from './format.js';

/** @typedef {{name: string, values: (number | null)[]}} Line values are ordered oldest first */
/** @typedef {{lines: Line[], end_ms: number, step_ms: number, unit?: string}} Series `unit` is `seconds`, `bytes`, `bytes/s`, `/s` or empty */

/** Width of the SVG view box, which is stretched to fit its container. */
const WIDTH = 1000;

/** Minimum number of steps on the time axis. Shorter series are padded on the left. */
const STEPS_MIN = 12;

/** Maximum number of lines per chart. The lines with the highest peaks are drawn. */
const LINES_MAX = 6;

/** Time over which the legend averages a rate, because most sensors are silent during a single step. */
const RATE_MS = 60_000;

/** Value formatters by unit. @type {Record<string, (value: number) => string>} */
const UNITS = {
  seconds: (value) => duration(value * 1000),
  bytes,
  'bytes/s': (value) => `${bytes(value)}/s`,
  '/s': (value) => `${value > 0 && value < 1 ? value.toPrecision(2).replace(/\.?0+$/, '') : compact(value)}/s`,
  '': compact,
};

/** @param {string} title */
export const chart = (title) => new Chart(title);

class Chart {
  /** @param {string} title */
  constructor(title) {
    /** @type {Series | null} */
    this.series = null;
    /** Horizontal pointer position, from 0 to 1. @type {number | null} */
    this.pointed = null;
    this.plot = h('div', { class: 'plot', 'aria-hidden': 'true',
      onpointermove: (/** @type {PointerEvent} */ event) => this.point(event), onpointerleave: () => this.point(null) });
    this.times = h('div', { class: 'times about', 'aria-hidden': 'true' });
    this.legend = h('ul', { class: 'legend' });
    this.element = h('figure', { class: 'chart' }, h('figcaption', {}, title), this.plot, this.times, this.legend);
    this.draw();
  }

  /** @param {number} value */
  write(value) {
    return (UNITS[this.series?.unit ?? ''] ?? compact)(value);
  }

  /** @param {Series} series */
  update(series) {
    const highest = (/** @type {Line} */ { values }) => Math.max(0, ...values.map((value) => value ?? 0));
    const lines = series.lines.map((line, at) => ({ line, at, highest: highest(line) }));
    const highestLines = lines.sort((a, b) => b.highest - a.highest).slice(0, LINES_MAX).sort((a, b) => a.at - b.at);
    this.series = { ...series, lines: highestLines.map(({ line }) => line) };
    this.draw();
  }

  /** @param {PointerEvent | null} event */
  point(event) {
    const { left, width } = this.plot.getBoundingClientRect();
    this.pointed = event && Math.max(0, Math.min(1, (event.clientX - left) / width));
    this.draw();
  }

  draw() {
    const { lines = [], end_ms = 0, step_ms = 0 } = this.series ?? {};
    const length = Math.max(STEPS_MIN, ...lines.map(({ values }) => values.length));
    const highest = Math.max(0, ...lines.flatMap(({ values }) => values.map((value) => value ?? 0)));
    const top = roundUp(highest, this.series?.unit?.startsWith('bytes') ? 1024 : 10);
    const at = this.pointed === null ? length - 1 : Math.round(this.pointed * (length - 1));
    if (!lines.length) {
      draw(this.plot, h('p', { class: 'about' }, !this.series ? '' : this.series.step_ms ? 'No data in this period.' : 'The first samples arrive within 10 seconds.'));
      return draw(this.legend), draw(this.times);
    }
    const path = (/** @type {Line} */ { values }, /** @type {number} */ color) => {
      const { line, dots } = pathsOf(values, length, top);
      return [[line, 'line'], [dots, 'dots']].map(([d, kind]) => svg('path', { d, class: kind, 'data-line': color, 'vector-effect': 'non-scaling-stroke' }));
    };
    draw(this.plot,
      svg('svg', { viewBox: `0 0 ${WIDTH} 100`, preserveAspectRatio: 'none' }, lines.map(path)),
      [1, 0.5].map((share) => h('span', { class: 'tick', style: { top: `${(1 - share) * 100}%` } }, this.write(top * share))),
      this.pointed !== null && h('span', { class: 'cursor', style: { left: `${(at / (length - 1)) * 100}%` } }));
    const moment = (/** @type {number} */ at) => time(end_ms - (length - 1 - at) * step_ms);
    draw(this.times, moment(0), moment(this.pointed === null ? length - 1 : at));
    draw(this.legend, lines.map(({ name, values }, color) => {
      const isAveraged = this.pointed === null && this.series?.unit?.endsWith('/s');
      const value = isAveraged ? meanOf(values.slice(-Math.ceil(RATE_MS / step_ms))) : values[at - length + values.length] ?? null;
      return h('li', {}, h('span', { class: 'swatch', 'data-line': color }), name, ' ', h('strong', {}, value === null ? '–' : this.write(value)));
    }));
  }
}

/** @param {(number | null)[]} values */
function meanOf(values) {
  const known = values.filter((value) => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value) / known.length : null;
}

/**
 * Builds SVG paths that connect adjacent values and draw isolated values as dots.
 * @param {(number | null)[]} values
 * @param {number} length the number of steps of the longest line
 * @param {number} top the value at the upper edge
 */
function pathsOf(values, length, top) {
  const paths = { line: '', dots: '' };
  const hasValue = (/** @type {number} */ at) => (values[at] ?? null) !== null;
  values.forEach((value, at) => {
    if (value === null) return;
    const x = ((at + length - values.length) / (length - 1)) * WIDTH;
    const point = `${x.toFixed(1)} ${(100 - (value / top) * 100).toFixed(2)}`;
    if (hasValue(at - 1)) paths.line += `L${point}`;
    else if (hasValue(at + 1)) paths.line += `M${point}`;
    else paths.dots += `M${point}h0`;
  });
  return paths;
}

/**
 * Rounds up to 1, 2 or 5 times a power of ten, or to a power of two if `base` is 1024.
 * @param {number} value
 * @param {number} base
 */
function roundUp(value, base) {
  if (value <= 0) return 1;
  const power = base ** Math.floor(Math.log(value) / Math.log(base));
  const rounds = base === 10 ? [1, 2, 5, 10] : [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024];
  return power * (rounds.find((round) => round * power >= value * 0.999) ?? base);
}
