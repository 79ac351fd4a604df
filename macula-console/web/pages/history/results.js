// The part of a query's readings that the page keeps, which is bounded however many there are.

import { measuresOf } from '../../lib/fields.js';
import { TopicSummary } from '../../lib/intervals.js';
import { sorted } from '../../lib/order.js';

/** @typedef {import('../../types.d.ts').CapturedReading & {series: string, name: string}} SiteReading `series` is the site, and `name` the topic there */

/** The table has at most this many readings, and characters of content. */
const ROWS_MAX = 50_000;
const CONTENT_MAX = 20_000_000;

/** Maximum number of topics that are counted. */
const TOPICS_MAX = 10_000;

/** Number of readings with a number or state from which the chart's topic is chosen. */
const SAMPLE_SIZE = 1000;

/** @param {SiteReading} reading */
const sizeOf = ({ payload }) => (typeof payload === 'string' ? payload : JSON.stringify(payload)).length;

export class Results {
  constructor() {
    this.count = 0;
    this.uncertain = 0;
    /** The topic of the chart, once it is chosen. @type {string | undefined} */
    this.topic = undefined;
    this.summary = new TopicSummary();
    /** @type {Map<string, number>} the number of readings of each topic that have a number or state */
    this.amounts = new Map();
    /** @type {SiteReading[]} such readings, until the topic is chosen */
    this.sample = [];
    this.sampleSize = 0;
    /** @type {Map<string, number>} the number of each topic's other readings, until then */
    this.undrawn = new Map();
    /** @type {SiteReading[]} */
    this.rows = [];
    this.rowsSize = 0;
  }

  /** @param {SiteReading[]} readings */
  add(readings) {
    for (const reading of readings) {
      const size = sizeOf(reading);
      this.count += 1;
      this.uncertain += Number(reading.isUncertain);
      this.rows.push(reading);
      this.rowsSize += size;
      this.summarize(reading, size);
    }
    if (this.rows.length > 2 * ROWS_MAX || this.rowsSize > 2 * CONTENT_MAX) this.trim();
  }

  /** Completes the chart and the rows after the last page. */
  finish() {
    if (this.topic === undefined) this.chooseTopic();
    this.trim();
  }

  /** Returns the topics, starting with the one that has the most readings to draw. */
  topics() {
    return sorted([...this.amounts], ([, amount]) => -amount).map(([name]) => name);
  }

  /** @param {SiteReading} reading @param {number} size */
  summarize(reading, size) {
    const { name } = reading;
    const measures = measuresOf(reading);
    if (name === this.topic) this.summary.add(reading, measures);
    if (!this.amounts.has(name) && this.amounts.size >= TOPICS_MAX) return;
    this.amounts.set(name, (this.amounts.get(name) ?? 0) + Math.sign(measures.size));
    if (this.topic !== undefined) return;
    if (!measures.size) return void this.undrawn.set(name, (this.undrawn.get(name) ?? 0) + 1);
    this.sampleSize += size;
    if (this.sample.push(reading) >= SAMPLE_SIZE || this.sampleSize > CONTENT_MAX) this.chooseTopic();
  }

  chooseTopic() {
    const topic = this.topics()[0] ?? '';
    this.topic = topic;
    this.summary = new TopicSummary(this.sample.filter(({ name }) => name === topic));
    this.summary.count += this.undrawn.get(topic) ?? 0;
    this.summary.undrawn = this.rows.findLast(({ name }) => name === topic) ?? this.rows.at(-1);
    this.sample = [];
  }

  /** Keeps the newest rows, by time of publication. */
  trim() {
    this.rows.sort((a, b) => a.at_ms - b.at_ms);
    let first = this.rows.length;
    for (this.rowsSize = 0; first > 0 && this.rows.length - first < ROWS_MAX && this.rowsSize < CONTENT_MAX; first -= 1) this.rowsSize += sizeOf(this.rows[first - 1]);
    this.rows.splice(0, first);
  }
}
