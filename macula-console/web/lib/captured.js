// Chart of the messages of a topic that a log has captured.

import { draw, h } from './dom.js';
import { count } from './format.js';
import { findLogs, readPages } from './history.js';
import { TopicSummary } from './intervals.js';
import { numberChart } from './plot.js';
import { to } from './route.js';
import { withSlashes } from './spelling.js';
import { button, failure } from './ui.js';

/** The ranges to choose from, by their `since` parameter. */
const RANGES = [['1h', 'Last hour'], ['24h', 'Last day'], ['7d', 'Last week'], ['', 'Everything']];
const DEFAULT_RANGE = '24h';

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
      const summary = new TopicSummary();
      let uncertain = 0;
      await readPages({ name, realm, pattern: topic, since: since || undefined }, (page) => {
        for (const reading of page) summary.add(reading);
        uncertain += page.filter(({ isUncertain }) => isUncertain).length;
        return true;
      }, current);
      chart.update(summary);
      draw(note, `${count(summary.count, 'message')} in the log ${name}`, uncertain > 0 && `, ${uncertain} of them with an uncertain time`, '.');
    } catch (error) {
      if (!current.aborted) draw(note, failure(error));
    }
  }

  findLogs(topic, realm, signal).then(([log]) => {
    if (!log) return;
    const onchange = (/** @type {Event} */ event) => {
      since = /** @type {HTMLSelectElement} */ (event.target).value;
      load(log);
    };
    const options = RANGES.map(([value, label]) => h('option', { value, selected: value === since }, label));
    const tools = h('p', {}, h('select', { 'aria-label': 'Range', onchange }, options), ' ', button('Refresh', () => load(log)), ' ',
      h('a', { href: to('history', [], { sites: '#', topic: withSlashes(topic), realm }) }, 'Choose dates or export'));
    element.append(h('h2', {}, 'Captured history'), tools, note, chart.element);
    load(log);
  }, (error) => draw(element, failure(error)));
  return element;
}
