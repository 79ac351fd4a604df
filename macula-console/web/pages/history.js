// History page: the captured readings of one or more sites, as a chart, a table and a CSV file.

import { command, shell } from '../lib/commands.js';
import { content, line } from '../lib/contents.js';
import { csvCell, payloadCells, saveCsv } from '../lib/csv.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { knownSites, scopePrefix } from '../lib/fleet.js';
import { count, number, time } from '../lib/format.js';
import { findLogs, queryTime, readHistory, readPages } from '../lib/history.js';
import { sortable, sorted } from '../lib/order.js';
import { levelsOf } from '../lib/patterns.js';
import { numberChart, numbersOf } from '../lib/plot.js';
import { finding } from '../lib/problems.js';
import { realmChoice } from '../lib/realms.js';
import { here, note, to } from '../lib/route.js';
import { withSlashes } from '../lib/spelling.js';
import { table } from '../lib/table.js';
import { button, card, failure } from '../lib/ui.js';
import { midnight, selectionForm, WHOLE_MESH } from './history/selection.js';

/** @typedef {import('../types.d.ts').CapturedReading} Reading */
/** @typedef {Reading & {series: string, name: string}} SiteReading `series` is the site, and `name` the topic there */
/** @typedef {import('../lib/history.js').Query} Query */
/** @typedef {import('./history/selection.js').Selection} Selection */

/** Maximum number of topics that are offered as buttons, and as completions. */
const CHIPS_MAX = 8;
const COMPLETIONS_MAX = 500;

/** Maximum multiple of the usual number of readings that the user can load. */
const FACTOR_MAX = 8;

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
  const topics = h('div', { class: 'summary' });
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
  context.actions(realmChoice('history', context), button('Refresh', () => load()), save);
  root.append(element, status, topics, chart.element, list.element);

  function show(/** @type {SiteReading[]} */ readings) {
    const names = topicsOf(readings);
    chart.update(readings.filter(({ name }) => name === names[0]), names[0]);
    list.element.hidden = save.disabled = !readings.length;
    list.update(readings);
    draw(topics, selection.topic && button('All topics', () => change({ topic: '' }), { class: 'chip' }), names.length > 1 && [
      names.slice(0, CHIPS_MAX).map((topic) => button(topic, () => change({ topic }), { class: 'chip mono wrap' })),
      names.length > CHIPS_MAX && h('small', {}, `and ${number(names.length - CHIPS_MAX)} more`),
      h('datalist', { id: 'found-topics' }, names.slice(0, COMPLETIONS_MAX).map((value) => h('option', { value })))]);
  }

  async function load(factor = 1) {
    loading.abort();
    loading = new AbortController();
    const current = AbortSignal.any([signal, loading.signal]);
    show([]);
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
      const { readings, isComplete } = await readHistory(planned, current, factor);
      queries = planned;
      show(readings.map(locator(selection, prefix)));
      const more = factor < FACTOR_MAX && button('Load more', () => load(2 * factor), { class: 'compact' });
      draw(status, summaryOf(readings, planned, [...offered]), !isComplete && finding({ tone: 'warning', text: ['Later readings of this period are not shown. ', more],
        remedy: 'Choose one topic, fewer sites or fewer days. The CSV file has all of them' }));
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
    if (!places.has(reading.topic)) places.set(reading.topic, placeOf(reading.topic));
    return { ...reading, ...places.get(reading.topic) };
  };
}

/** Returns the topics, starting with the one that has the most numeric readings. @param {SiteReading[]} readings */
function topicsOf(readings) {
  /** @type {Map<string, number>} */
  const amounts = new Map();
  for (const reading of readings) amounts.set(reading.name, (amounts.get(reading.name) ?? 0) + Math.sign(numbersOf(reading).size));
  return sorted([...amounts], ([, amount]) => -amount).map(([name]) => name);
}

/** @param {string} pattern */
const notCaptured = (pattern) => card('No history is kept',
  h('p', {}, 'No log captures ', h('code', { class: 'wrap' }, pattern), '. To keep these messages from now on, run this at a server, with a name for the new log:'),
  command(shell('macula_ctl', 'log', 'capture', 'NAME', pattern)));

/** @param {Reading[]} readings @param {Query[]} queries @param {string[]} logs */
function summaryOf(readings, queries, logs) {
  const read = new Set(queries.map(({ name }) => name));
  const uncertain = readings.filter(({ isUncertain }) => isUncertain).length;
  const link = (/** @type {string} */ log) => [' ', h('a', { href: to('history', [], { ...Object.fromEntries(here().params), log }) }, `Search the log ${log}`)];
  return h('p', { class: 'about' }, `${count(readings.length, 'reading')} in the log “${[...read].join('”, “')}”`, uncertain > 0 && `, ${number(uncertain)} of them with an uncertain time`, '. ',
    readings.length ? 'Times are in this browser’s time zone.' : 'Try other days. The topic is the one that the devices use, and an offline site sends its readings when it returns.',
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
    return `${[queryTime(at_ms), csvCell(series), csvCell(name), numbersOf(reading).get(field), ...payloadCells(written, encoding === 'base64'), isUncertain].join()}\r\n`;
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
