// History page: the captured readings of one or more sites, as a chart, a table and a CSV file.

import { command, shell } from '../lib/commands.js';
import { content, line } from '../lib/contents.js';
import { csvCell, payloadCells, saveCsv } from '../lib/csv.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { measuresOf } from '../lib/fields.js';
import { knownSites, scopePrefix } from '../lib/fleet.js';
import { bytes, count, nodeNow, number, time } from '../lib/format.js';
import { findLogs, queryTime, readPages, usageOf } from '../lib/history.js';
import { sortable, sorted } from '../lib/order.js';
import { levelsOf } from '../lib/patterns.js';
import { numberChart } from '../lib/plot.js';
import { finding } from '../lib/problems.js';
import { realmChoice } from '../lib/realms.js';
import { here, note, to } from '../lib/route.js';
import { withSlashes } from '../lib/spelling.js';
import { table } from '../lib/table.js';
import { button, card, failure } from '../lib/ui.js';
import { Results } from './history/results.js';
import { ALL_SITES, midnight, selectionForm, WHOLE_MESH } from './history/selection.js';

/** @typedef {import('../types.d.ts').CapturedReading} Reading */
/** @typedef {import('../types.d.ts').LogUsage} LogUsage */
/** @typedef {import('./history/results.js').SiteReading} SiteReading */
/** @typedef {import('../lib/history.js').Query} Query */
/** @typedef {import('./history/selection.js').Selection} Selection */

/** Maximum number of topics that are offered as buttons, and as completions. */
const CHIPS_MAX = 8;
const COMPLETIONS_MAX = 500;

/** Minimum time between two drawings while the readings are loading. */
const REDRAW_MS = 500;

/** Maximum number of sites that are named for having used up their share of a log. */
const FULL_SITES_MAX = 6;

/** Maximum number of topics whose site and name are remembered. */
const PLACES_MAX = 10_000;

/** @type {import('../lib/table.js').Column<SiteReading>[]} */
const COLUMNS = [
  { title: 'Time', width: '9rem', by: ({ at_ms }) => at_ms, show: ({ at_ms, isUncertain }) => [time(at_ms), isUncertain && h('abbr', { title: 'The time is uncertain' }, ' ?')] },
  { title: 'Site', width: '9rem', show: ({ series }) => series },
  { title: 'Topic', kind: 'mono', wide: true, width: '28%', show: ({ name }) => name },
  { title: 'Value', kind: 'mono', show: line },
];

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'history',
  title: 'History',
  async open(root, context) {
    const [sites, prefix] = await Promise.all([knownSites(context.signal), scopePrefix(context.signal)]);
    const scopes = sorted([...new Set(sites.flatMap(({ scope }) => scope ?? []))], sortable);
    openHistory(root, context, scopes, prefix);
  },
};

/**
 * @param {HTMLElement} root
 * @param {import('../types.d.ts').Context} context
 * @param {string[]} scopes
 * @param {string[]} prefix the levels before a scope's name
 */
function openHistory(root, context, scopes, prefix) {
  const { params, signal } = context;
  const realm = params.get('realm') ?? undefined;
  const { element, selection, change } = selectionForm(params, scopes, load);
  const status = h('div', { class: 'notes', role: 'status' });
  const reach = h('div', { class: 'notes' });
  const topics = h('div', { class: 'summary' });
  const omitted = h('div', { class: 'notes' });
  const chart = numberChart('Chart', { field: params.get('field') ?? '', onField: (field) => note('field', field) });
  const list = table({
    label: 'Readings', columns: COLUMNS.filter(({ title }) => scopes.length > 0 || title !== 'Site'), sort: [0, 'descending'],
    key: ({ topic, offset }) => `${offset} ${topic}`, open: (reading) => openDialog(withSlashes(reading.topic), content(reading), signal),
  });
  const save = button('Export CSV', async () => {
    if (save.hasAttribute('aria-busy')) return;
    save.setAttribute('aria-busy', 'true');
    const name = `readings-${[...new Set([selection.from, selection.to])].join('-to-')}.csv`;
    await exportRows(queries, locator(selection, prefix), chart.field(), (rows) => draw(save, `${number(rows)} rows …`), signal)
      .then((parts) => saveCsv(name, parts), (error) => draw(status, failure(error)));
    save.removeAttribute('aria-busy');
    draw(save, 'Export CSV');
  });
  /** @type {Query[]} */
  let queries = [];
  let loading = new AbortController();
  let results = new Results();
  /** The time before which the logs have nothing. */
  let oldestMs = 0;
  context.actions(realmChoice('history', context), button('Refresh', () => load()), save);
  root.append(element, status, reach, topics, chart.element, omitted, list.element);

  function drawChart() {
    // An axis that began before the log, or ended in the future, would squeeze the readings.
    const period = { start: Math.max(midnight(selection.from), oldestMs), end: Math.min(midnight(selection.to, 1), nodeNow()) };
    chart.update(results.summary, { title: results.topic, period });
  }

  function show() {
    const { rows } = results;
    const names = results.topics();
    drawChart();
    list.element.hidden = save.disabled = !rows.length;
    list.update(rows);
    draw(omitted, rows.length < results.count && h('p', { class: 'about' }, `The table has the newest ${number(rows.length)}. The CSV file has all of them.`));
    draw(topics, selection.topic && button('All topics', () => change({ topic: '' }), { class: 'chip' }), names.length > 1 && [
      names.slice(0, CHIPS_MAX).map((topic) => button(topic, () => change({ topic }), { class: 'chip mono wrap' })),
      names.length > CHIPS_MAX && h('small', {}, `and ${number(names.length - CHIPS_MAX)} more`),
      h('datalist', { id: 'found-topics' }, names.slice(0, COMPLETIONS_MAX).map((value) => h('option', { value })))]);
  }

  /** Reads the queries into the results. Returns false if the user has stopped that. @param {AbortSignal} current */
  async function read(current) {
    const locate = locator(selection, prefix);
    let isStopped = false;
    let drawnMs = Date.now();
    const take = (/** @type {Reading[]} */ page) => {
      current.throwIfAborted();
      results.add(page.map(locate));
      if (Date.now() - drawnMs >= REDRAW_MS) {
        drawChart();
        draw(status, h('p', { class: 'about' }, `Loading … ${number(results.count)} so far. `, button('Stop', () => (isStopped = true), { class: 'compact' })));
        drawnMs = Date.now();
      }
      return !isStopped;
    };
    try {
      for (const query of queries) if (!(await readPages(query, take, current))) return false;
      return true;
    } finally {
      if (!current.aborted) {
        results.finish();
        show();
      }
    }
  }

  /** @param {AbortSignal} current */
  async function showReach(current) {
    const usages = await Promise.all([...new Set(queries.map(({ name }) => name))].map((name) => usageOf(name, realm, current)));
    if (current.aborted) return;
    oldestMs = Math.min(...usages.map((usage) => usage?.oldest_ms ?? 0));
    draw(reach, usages.map((usage) => usage && reachOf(usage, selection)));
    drawChart();
  }

  async function load() {
    loading.abort();
    loading = new AbortController();
    const current = AbortSignal.any([signal, loading.signal]);
    results = new Results();
    oldestMs = 0;
    show();
    draw(reach);
    draw(status, h('p', { class: 'about' }, 'Loading …'));
    try {
      const period = periodOf(selection);
      const planned = [];
      const offered = new Set();
      for (const pattern of patternsOf(selection, prefix)) {
        const logs = await findLogs(pattern, realm, current);
        if (!logs.length) return draw(status, notCaptured(pattern));
        logs.forEach((log) => offered.add(log));
        planned.push({ name: logs.find((log) => log === params.get('log')) ?? logs[0], realm, pattern, ...period });
      }
      queries = planned;
      void showReach(current);
      const isComplete = await read(current);
      draw(status, summaryOf(results, planned, [...offered]), !isComplete && finding({ tone: 'warning', text: 'Loading was stopped, so readings of this period are missing.',
        remedy: 'One topic, fewer sites or fewer days load faster' }));
    } catch (error) {
      if (!current.aborted) draw(status, failure(error));
    }
  }

  void load();
}

/** @param {Selection} selection */
function periodOf({ from, to: last }) {
  const since = midnight(from);
  const until = midnight(last, 1);
  if (Number.isNaN(since + until)) throw new Error('choose a first and a last day');
  if (since >= until) throw new Error('the first day is after the last one');
  return { since: queryTime(since), until: queryTime(until) };
}

/** @param {Selection} selection @param {string[]} prefix */
const patternsOf = ({ sites, topic }, prefix) => sites.map((scope) => (scope === WHOLE_MESH ? topic || '#' : [...prefix, scope, topic || '#'].join('/')));

/**
 * Returns a function that adds a reading's site and its topic there.
 * @param {Selection} selection
 * @param {string[]} prefix
 * @returns {(reading: Reading) => SiteReading}
 */
function locator({ sites: [first] }, prefix) {
  const places = new Map();
  const placeOf = (/** @type {string} */ topic) => {
    if (first === WHOLE_MESH) return { series: '', name: withSlashes(topic) };
    const [series, ...levels] = levelsOf(topic).slice(prefix.length);
    return { series, name: levels.join('/') };
  };
  return (reading) => {
    if (places.size > PLACES_MAX) places.clear();
    if (!places.has(reading.topic)) places.set(reading.topic, placeOf(reading.topic));
    return { ...reading, ...places.get(reading.topic) };
  };
}

/** Says how far back a log reaches, and which of the chosen sites have less. @param {LogUsage} usage @param {Selection} selection */
function reachOf({ log, holds, bytes: size, oldest_ms, sites }, { sites: chosen }) {
  if (!oldest_ms) return null;
  const isChosen = (/** @type {string} */ site) => [site, ALL_SITES, WHOLE_MESH].some((it) => chosen.includes(it));
  const full = sites.filter(({ site, is_full }) => is_full && isChosen(site));
  const named = full.slice(0, FULL_SITES_MAX).map(({ site, oldest_ms: since }, at) => [at > 0 && ', ', site, since ? [' (back to ', time(since), ')'] : null]);
  return h('p', { class: 'about wrap' }, `The log “${log}” holds ${holds} in ${bytes(size)}, back to `, time(oldest_ms), '.',
    full.length > 0 && [' These sites have used up their share, and lose their oldest readings: ', named, full.length > named.length && ` and ${number(full.length - named.length)} more`, '.']);
}

/** @param {string} pattern */
const notCaptured = (pattern) => card('No history is kept',
  h('p', {}, 'No log captures ', h('code', { class: 'wrap' }, pattern), '. To keep these messages from now on, run this at a server, with a name for the new log:'),
  command(shell('macula_ctl', 'log', 'capture', 'NAME', pattern)));

/** @param {Results} results @param {Query[]} queries @param {string[]} logs */
function summaryOf({ count: amount, uncertain }, queries, logs) {
  const read = new Set(queries.map(({ name }) => name));
  const link = (/** @type {string} */ log) => [' ', h('a', { href: to('history', [], { ...Object.fromEntries(here().params), log }) }, `Search the log ${log}`)];
  return h('p', { class: 'about' }, `${count(amount, 'reading')} in the log “${[...read].join('”, “')}”`, uncertain > 0 && `, ${number(uncertain)} of them with an uncertain time`, '. ',
    amount ? 'Times are in this browser’s time zone.' : 'Try other days. The topic is the one that the devices use, and an offline site sends its readings when it returns.',
    logs.filter((log) => !read.has(log)).map(link));
}

/**
 * Reads all readings, however many the page shows, and returns the parts of a CSV file.
 * @param {Query[]} queries
 * @param {(reading: Reading) => SiteReading} locate
 * @param {string} field the field whose number gets a column
 * @param {(rows: number) => void} onProgress
 * @param {AbortSignal} signal
 */
async function exportRows(queries, locate, field, onProgress, signal) {
  const parts = [new Blob([`time,site,topic,${csvCell(field)},payload,encoding,time_uncertain\r\n`])];
  const row = (/** @type {SiteReading} */ reading) => {
    const { at_ms, series, name, encoding, payload, text, isUncertain } = reading;
    const written = encoding === 'json' ? text ?? JSON.stringify(payload) : payload;
    return `${[queryTime(at_ms), csvCell(series), csvCell(name), measuresOf(reading).get(field)?.value, ...payloadCells(written, encoding === 'base64'), isUncertain].join()}\r\n`;
  };
  let rows = 0;
  for (const query of queries) {
    await readPages(query, (page) => {
      parts.push(new Blob([page.map(locate).map(row).join('')]));
      onProgress(rows += page.length);
      return true;
    }, signal);
  }
  return parts;
}
