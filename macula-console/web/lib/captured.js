// Chart of the messages of a topic that a log has captured.

import { get } from './api.js';
import { draw, h } from './dom.js';
import { count } from './format.js';
import { matches } from './patterns.js';
import { numberChart } from './plot.js';
import { button, failure } from './ui.js';

/** A capture's durable subscription has this prefix before the name of its log. */
const CAPTURE_PREFIX = '_capture.';

/** Loading stops after this many messages, or characters of content. */
const MESSAGES_MAX = 50_000;
const CONTENT_MAX = 20_000_000;

/** The ranges to choose from, by their `since` parameter. */
const RANGES = [['1h', 'Last hour'], ['24h', 'Last day'], ['7d', 'Last week'], ['', 'Everything']];
const DEFAULT_RANGE = '24h';

/**
 * Returns the first log that captures a topic.
 * @param {string} topic
 * @param {string | undefined} realm
 * @param {AbortSignal} signal
 * @returns {Promise<string | undefined>}
 */
async function findLog(topic, realm, signal) {
  // Listing the logs would found a Raft group, and wait for it while the site is offline.
  /** @type {{name: string, realm: string, patterns: string[]}[]} */
  const backlogs = await get('/v1/durable', { all: 'true' }, signal);
  const captures = backlogs.filter(({ name, patterns }) => name.startsWith(CAPTURE_PREFIX) && patterns.some((pattern) => matches(pattern, topic)));
  if (!captures.length) return undefined;
  const wanted = realm ?? (await get('/v1/status', {}, signal)).realms[0];
  return captures.find((capture) => capture.realm === wanted)?.name.slice(CAPTURE_PREFIX.length);
}

/**
 * Reads a range of history, and sorts it by the time of publication.
 * @param {Record<string, string | undefined>} query
 * @param {AbortSignal} signal
 */
async function read(query, signal) {
  const readings = [];
  let [next, end, size] = [0, Infinity, 0];
  while (next < end && readings.length < MESSAGES_MAX && size < CONTENT_MAX) {
    const page = await get('/v1/logs/history', { ...query, from: next }, signal);
    [next, end] = [page.next, Math.min(end, page.end)];
    for (const { encoding, payload, message } of page.entries) {
      readings.push({ encoding, payload, at_ms: message.published_ms, isUncertain: message.time_uncertain });
      size += JSON.stringify(payload).length;
    }
  }
  return { readings: readings.sort((a, b) => a.at_ms - b.at_ms), isComplete: next >= end };
}

/**
 * Creates the section, which stays empty unless a log captures the topic.
 * @param {string} topic
 * @param {string | undefined} realm
 * @param {AbortSignal} signal
 */
export function capturedHistory(topic, realm, signal) {
  const element = h('div', {});
  const note = h('div', { class: 'about' });
  const chart = numberChart('Captured values');
  let since = DEFAULT_RANGE;
  let loading = new AbortController();
  signal.addEventListener('abort', () => loading.abort());

  async function load(/** @type {string} */ name) {
    loading.abort();
    const current = (loading = new AbortController()).signal;
    draw(note, 'Loading …');
    try {
      const { readings, isComplete } = await read({ name, realm, pattern: topic, since: since || undefined }, current);
      const uncertain = readings.filter(({ isUncertain }) => isUncertain).length;
      chart.update(readings);
      draw(note, `${count(readings.length, 'message')} in the log ${name}`, uncertain > 0 && `, ${uncertain} of them with an uncertain time`, '.',
        !isComplete && ' Later ones are not shown: choose a shorter range.');
    } catch (error) {
      if (!current.aborted) draw(note, failure(error));
    }
  }

  findLog(topic, realm, signal).then((log) => {
    if (!log) return;
    const onchange = (/** @type {Event} */ event) => {
      since = /** @type {HTMLSelectElement} */ (event.target).value;
      load(log);
    };
    const options = RANGES.map(([value, label]) => h('option', { value, selected: value === since }, label));
    const tools = h('p', {}, h('select', { 'aria-label': 'Range', onchange }, options), ' ', button('Refresh', () => load(log)));
    element.append(h('h2', {}, 'Captured history'), tools, note, chart.element);
    load(log);
  }, (error) => draw(element, failure(error)));
  return element;
}
