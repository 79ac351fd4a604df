// Metrics over time.

import { chart } from '../lib/chart.js';
import { draw, h } from '../lib/dom.js';
import { rows } from '../lib/live.js';
import { to } from '../lib/route.js';
import { table } from '../lib/table.js';
import { empty } from '../lib/ui.js';

/** @typedef {{about: string, kind: string, lines: number}} Metric */
/** @typedef {{about: string, kind: string, step_ms: number, end_ms: number, lines: {labels: string, values: (number | null)[]}[]}} History */

/**
 * Default charts: each has a title and maps metric names to line labels.
 * @type {[string, Record<string, string>][]}
 */
export const CHARTS = [
  // A server stores its sites' readings for the history, without delivering them to a subscriber.
  ['Messages', { macula_durable_received: 'stored from other nodes', macula_pubsub_published: 'published', macula_pubsub_delivered: 'delivered' }],
  ['Messages dropped', { macula_pubsub_dropped: 'dropped' }],
  ['Calls', { macula_rpc_calls_completed: 'completed' }],
  ['Call duration', { macula_rpc_call_seconds: '' }],
  ['Traffic', { macula_transport_sent_bytes: 'sent', macula_transport_received_bytes: 'received' }],
  ['Member round-trip time', { macula_membership_round_trip_seconds: '' }],
  ['Members', { macula_membership_members: 'members' }],
  ['Connections', { macula_transport_connections: 'connections' }],
  ['Lookup duration', { macula_dht_lookup_seconds: '' }],
  ['Group requests', { macula_group_requests: 'requests' }],
  ['Group request duration', { macula_group_request_seconds: '' }],
  ['Group disk sync duration', { macula_group_store_sync_seconds: '' }],
];

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'metrics',
  title: 'Metrics',
  open(root, { path: [metric], params, signal, heading }) {
    const range = params.get('range') === 'long' ? 'long' : 'short';
    const link = (/** @type {string} */ name, /** @type {string} */ text) => h('a', {
      class: 'chip', 'aria-current': name === range && 'true', href: to('metrics', metric ? [metric] : [], { range: name === 'long' ? name : undefined }),
    }, text);
    root.append(h('div', { class: 'summary' }, link('short', 'Last 15 minutes'), link('long', 'Last 12 hours')));
    if (metric) {
      heading(h('a', { href: to('metrics') }, 'Metrics'), ' › ', metric);
      return openOne(root, metric, range, signal);
    }
    root.append(charts(CHARTS, range, signal));
    const all = table({
      label: 'All metrics',
      key: (/** @type {[string, Metric]} */ [name]) => name,
      href: ([name]) => to('metrics', [name]),
      filter: 'Filter all metrics',
      columns: [
        { title: 'Metric', width: '24rem', show: ([name]) => h('span', { class: 'mono' }, name), by: ([name]) => name },
        { title: 'Description', wide: true, show: ([, { about }]) => about },
        { title: 'Kind', width: '8rem', show: ([, { kind }]) => kind },
      ],
    });
    root.append(all.element);
    rows('metrics', (metrics) => all.update(metrics), signal);
  },
};

/**
 * @param {HTMLElement} root
 * @param {string} metric
 * @param {string} range
 * @param {AbortSignal} signal
 */
function openOne(root, metric, range, signal) {
  const about = h('p', { class: 'about' });
  root.append(about, charts([[metric, { [metric]: '' }]], range, signal));
  rows('metrics', (metrics) => draw(about, metrics.get(metric)?.about ?? empty('The node has no such metric.')), signal);
}

/**
 * Renders charts that update live.
 * @param {[string, Record<string, string>][]} wanted titles, metrics and the names of their lines
 * @param {string} range `short` or `long`
 * @param {AbortSignal} signal
 */
export function charts(wanted, range, signal) {
  const drawn = wanted.map(([title, names]) => ({ names, chart: chart(title) }));
  const metrics = wanted.flatMap(([, names]) => Object.keys(names));
  rows(`history ${range} ${metrics.join(' ')}`, (/** @type {Map<string, History>} */ found) => {
    // A metric that was never recorded has no history, so take the time axis from another metric.
    const old = [...found.values()].find(({ lines }) => lines.some(({ values }) => values.length > 1));
    for (const { names, chart } of drawn) {
      const known = Object.entries(names).flatMap(([metric, name]) => (found.has(metric) ? [{ name, history: /** @type {History} */ (found.get(metric)) }] : []));
      const lines = known.flatMap(({ name, history }) => history.lines.map(({ labels, values }) => ({ name: lineName(name, labels), values })));
      const own = known.find(({ history }) => history.lines.length)?.history;
      const { end_ms = Date.now(), step_ms = 0, kind = '' } = own ?? old ?? {};
      chart.update({ lines, end_ms, step_ms, unit: unitOf(Object.keys(names)[0], kind) });
    }
  }, signal);
  return h('div', { class: 'charts' }, drawn.map(({ chart }) => h('section', { class: 'card' }, chart.element)));
}

/**
 * Derives the unit from the metric's name. Counters are shown as rates.
 * @param {string} metric
 * @param {string} kind
 */
function unitOf(metric, kind) {
  const unit = metric.endsWith('_seconds') ? 'seconds' : metric.endsWith('_bytes') ? 'bytes' : '';
  return kind === 'counter' ? `${unit}/s` : unit;
}

/**
 * Builds a line's name from its labels: `reason="full",p50` becomes `full, p50`.
 * @param {string} name
 * @param {string} labels
 */
function lineName(name, labels) {
  const texts = labels.match(/"(?:[^"\\]|\\.)*"|[^,="]+(?=,|$)/g) ?? [];
  return texts.map((text) => text.replace(/^"|"$/g, '')).join(', ') || name || 'value';
}
