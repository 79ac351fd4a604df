// Summarizes any number of readings in bounded memory, as the minimum, maximum and mean of each interval.

import { FIELDS_MAX, measuresOf } from './fields.js';
import { sortable } from './order.js';

/** @typedef {import('./fields.js').Message & {at_ms?: number, series?: string}} Reading `series` names its line */
/** @typedef {{first_ms: number, last_ms: number, count: number, low: number, high: number, mean: number, latest: number}} Interval */

/** Maximum number of lines, each of which has its own colour. */
export const SERIES_MAX = 6;

/** Maximum number of intervals of a line. At the limit, they become longer. */
const INTERVALS_MAX = 800;

/** The lengths of intervals, each a multiple of the one before. Beyond the last, they double. */
const LENGTHS_MS = [1, 10, 100, ...[0.5, 1, 5, 15, 30].map((seconds) => seconds * 1000), ...[1, 5, 15, 30, 60, 180, 360, 720, 1440].map((minutes) => minutes * 60_000)];

/** Returns an interval that covers both. @param {Interval} one @param {Interval} other @returns {Interval} */
export function merged(one, other) {
  const count = one.count + other.count;
  return {
    first_ms: Math.min(one.first_ms, other.first_ms),
    last_ms: Math.max(one.last_ms, other.last_ms),
    count,
    low: Math.min(one.low, other.low),
    high: Math.max(one.high, other.high),
    mean: one.mean * (one.count / count) + other.mean * (other.count / count),
    latest: other.last_ms >= one.last_ms ? other.latest : one.latest,
  };
}

/** The values of one field at one site. They may arrive in any order, as a backlog does. */
class Line {
  constructor(lengthMs = LENGTHS_MS[0]) {
    this.lengthMs = lengthMs;
    /** @type {Map<number, Interval>} by the number of intervals since the Unix epoch */
    this.intervals = new Map();
  }

  /** @param {Interval} interval */
  add(interval) {
    const index = Math.floor(interval.first_ms / this.lengthMs);
    const known = this.intervals.get(index);
    this.intervals.set(index, known ? merged(known, interval) : interval);
    if (this.intervals.size <= INTERVALS_MAX) return;
    const longer = this.resampled(LENGTHS_MS.find((length) => length > this.lengthMs) ?? 2 * this.lengthMs);
    this.lengthMs = longer.lengthMs;
    this.intervals = longer.intervals;
  }

  /** @param {number} lengthMs a multiple of the current length */
  resampled(lengthMs) {
    const line = new Line(lengthMs);
    for (const interval of this.intervals.values()) line.add(interval);
    return line;
  }
}

/** One field's lines. Only those of the first sites by name are kept. */
export class FieldSummary {
  /** @param {string[] | undefined} states */
  constructor(states) {
    /** The words for 0 and 1, as long as all values are states. */
    this.states = states;
    /** Number of readings that have the field. */
    this.count = 0;
    /** @type {Set<string>} */
    this.series = new Set();
    /** @type {Map<string, Line>} sorted by name */
    this.lines = new Map();
  }

  /** @param {string} series @param {number} at_ms @param {import('./fields.js').Measure} measure */
  add(series, at_ms, { value, states }) {
    this.count += 1;
    if (!states) this.states = undefined;
    if (!this.series.has(series)) {
      this.series.add(series);
      const lines = [...this.lines.set(series, new Line())].sort(([a], [b]) => (sortable(a) < sortable(b) ? -1 : 1));
      this.lines = new Map(lines.slice(0, SERIES_MAX));
    }
    this.lines.get(series)?.add({ first_ms: at_ms, last_ms: at_ms, count: 1, low: value, high: value, mean: value, latest: value });
  }

  /** Returns the lines with intervals of one length, oldest first. */
  aligned() {
    const lengthMs = Math.max(...[...this.lines.values()].map((line) => line.lengthMs));
    const inOrder = (/** @type {Line} */ line) => [...line.resampled(lengthMs).intervals.values()].sort((a, b) => a.first_ms - b.first_ms);
    return { lengthMs, lines: [...this.lines].map(([name, line]) => ({ name, intervals: inOrder(line) })) };
  }
}

/** The fields of one topic's readings. */
export class TopicSummary {
  /** @param {Reading[]} [readings] */
  constructor(readings = []) {
    this.count = 0;
    /** @type {Map<string, FieldSummary>} */
    this.fields = new Map();
    /** The last reading that had nothing to draw. @type {Reading | undefined} */
    this.undrawn = undefined;
    for (const reading of readings) this.add(reading);
  }

  /** @param {Reading} reading is ignored if it has no time */
  add(reading, measures = measuresOf(reading)) {
    const { at_ms, series = '' } = reading;
    if (!at_ms) return;
    this.count += 1;
    if (!measures.size) this.undrawn = reading;
    for (const [name, measure] of measures) {
      if (!this.fields.has(name) && this.fields.size < FIELDS_MAX) this.fields.set(name, new FieldSummary(measure.states));
      this.fields.get(name)?.add(series, at_ms, measure);
    }
  }
}
