// A topic's retained value, chart and history, or the latest messages that match a pattern.

import { get } from './api.js';
import { capturedHistory } from './captured.js';
import { content, headerList, line, retainedBadge, wholeContent } from './contents.js';
import { openDialog } from './dialog.js';
import { draw, h } from './dom.js';
import { ago, bytes, count, time } from './format.js';
import { input } from './form.js';
import { TopicSummary } from './intervals.js';
import { nameOf, node } from './names.js';
import { isPattern } from './patterns.js';
import { numberChart } from './plot.js';
import { realmChoice } from './realms.js';
import { clearButton } from './retained.js';
import { to } from './route.js';
import { samplesOf } from './samples.js';
import { spelled } from './spelling.js';
import { follow } from './stream.js';
import { table } from './table.js';
import { button, empty, facts, failure } from './ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').Payload} Payload */
/** @typedef {import('../types.d.ts').Preview} Preview */
/** @typedef {Preview & {number: number}} Received */

/** Maximum number of buffered messages. The oldest are discarded first. */
const BUFFERED_MAX = 500;

/**
 * @param {string} pattern
 * @param {Context} context
 */
export function messages(pattern, context) {
  const { params, signal, heading } = context;
  const realm = params.get('realm') ?? undefined;
  const filter = params.get('filter');
  const isTopic = !isPattern(pattern);
  let number = 0;
  /** @type {Received[]} oldest first */
  let received = (filter ? [] : samplesOf(pattern, realm)).map((sample) => ({ ...sample, number: number++ }));
  let hasSamples = received.length > 0;
  /** @type {Preview | null} */
  let retained = null;
  let name = pattern;
  let isPaused = false;
  let isIncomplete = false;
  let total = 0;
  let lost = 0;
  let streams = 0;
  const note = h('div', { class: 'about' });
  const value = h('div', {});
  const chart = numberChart('Chart', { isOptional: true });
  const list = messageTable(pattern, context, [filterField(pattern, context), realmChoice('topics', context),
    button('Pause', (event) => {
      isPaused = !isPaused;
      draw(/** @type {HTMLElement} */ (event.currentTarget), isPaused ? 'Resume' : 'Pause');
      show();
    }),
    button('Reset history', () => {
      received = [];
      total = 0;
      lost = 0;
      hasSamples = false;
      streams = Math.min(streams, 1);
      list.update(received);
      show();
    })]);
  const onCleared = () => {
    retained = null;
    show();
  };
  const show = () => {
    if (!isPaused) {
      list.update(received);
      if (isTopic) chart.update(new TopicSummary(received));
    }
    const clear = clearButton({ pattern, name, realm, signal, done: onCleared });
    draw(value, retained && (isTopic ? retainedCard(retained, clear, context) : clear && h('p', {}, 'Some matching topics have retained values. ', clear)));
    draw(note, isPaused ? 'Paused: new messages are buffered. ' : 'Listening. ', count(total, 'message'), ' so far',
      lost > 0 && `, and ${count(lost, 'message')} dropped because this page could not keep up`, '.',
      hasSamples && ' Earlier entries are samples that the topic tree took once per second.',
      isIncomplete && ' Some nodes did not respond, so retained values may be missing.',
      streams > 1 && ' The subscription was interrupted: messages published in the meantime are missing.');
  };
  const add = (/** @type {Preview} */ message) => {
    if (message.retained) retained = message;
    // The retained value is sent at the start of each stream, and may already be the latest entry.
    const latest = message.live ? undefined : received.findLast((entry) => entry.topic === message.topic && entry.retained);
    if (latest && latest.bytes === message.bytes && line(latest) === line(message)) return;
    total += 1;
    // The retained value can be older than the samples, or than the messages of an earlier stream.
    const newer = isTopic && !message.live ? received.findIndex(({ at_ms }) => (at_ms ?? 0) > (message.at_ms ?? 0)) : -1;
    const moved = newer < 0 ? [] : received.splice(newer);
    for (const entry of [message, ...moved]) received.push({ ...entry, number: number++ });
  };
  draw(note, 'Subscribing…');
  follow('/v1/previews', { pattern, realm, filter }, {
    begin() {
      streams += 1;
      retained = null;
    },
    take(events) {
      for (const event of events) {
        if (event.event === 'subscribed') {
          name = spelled(event.name);
          isIncomplete = event.retained_failed > 0;
          heading(h('span', { class: 'mono wrap' }, name));
        }
        if (event.event === 'lagged') lost += event.lost;
        if (event.event === 'cleared' && isTopic) retained = null;
        if (event.event === 'message') add(event);
        if (received.length > 2 * BUFFERED_MAX) received = received.slice(-BUFFERED_MAX);
      }
      received = received.slice(-BUFFERED_MAX);
      show();
    },
    fail: (error) => draw(note, failure(error)),
  }, signal);
  return h('div', { class: 'messages' }, h('div', { class: 'cards' }, value, chart.element),
    isTopic && capturedHistory(pattern, realm, signal), h('h2', {}, 'History'), note, list.element);
}

/**
 * @param {Preview} message
 * @param {import('./dom.js').Child} clear
 * @param {Context} context
 */
const retainedCard = (message, clear, context) => h('section', { class: 'card' },
  h('header', {}, h('h2', {}, 'Retained value'), clear),
  body(message, context),
  facts([
    ['Published', message.at_ms ? [time(message.at_ms), ' (age: ', ago(message.at_ms), ')'] : 'at an unknown time'],
    ['Publisher', node(message.publisher)],
    ['Size', bytes(message.bytes)],
    ['Headers', message.headers && h('span', { class: 'wrap' }, headerList(message.headers))],
  ]));

/**
 * Renders a message's content. If it is only the beginning, a button fetches a whole value.
 * @param {Preview} message
 * @param {Context} context
 */
function body(message, context) {
  if (!message.truncated) return content(indented(message), 'the value');
  const more = message.retained ? button('Show all of the current value', () => showRetained(message, context), { class: 'compact' })
    : button('Show all of the next message', () => showNext(message, context), { class: 'compact' });
  return h('div', {}, content(message, 'the preview'),
    h('p', { class: 'more' }, h('span', { class: 'about' }, `Only the beginning of ${bytes(message.bytes)} is shown.`), more));
}

/**
 * Opens a dialog with the whole retained value of a message's topic.
 * @param {Preview} message
 * @param {Context} context
 */
async function showRetained({ topic, name }, { params, signal }) {
  const value = h('div', {}, h('p', { class: 'about' }, 'Loading …'));
  openDialog(`Retained value of ${spelled(name)}`, value, signal);
  try {
    const { values: [found], failed } = await get('/v1/retained', { pattern: topic, realm: params.get('realm') }, signal);
    const missing = failed ? 'The nodes that hold the value did not respond.' : 'The topic no longer has a retained value.';
    draw(value, found ? wholeContent(indented(found)) : h('p', {}, missing));
  } catch (error) {
    draw(value, failure(error));
  }
}

/**
 * Opens a dialog that waits for the next message on a message's topic, and shows all of it.
 * @param {Preview} message
 * @param {Context} context
 */
function showNext({ topic, name }, { params, signal }) {
  const value = h('div', {});
  const waiting = new AbortController();
  openDialog(`Next message on ${spelled(name)}`, value, signal).addEventListener('close', () => waiting.abort());
  follow('/v1/subscribe', { pattern: topic, realm: params.get('realm'), filter: params.get('filter') }, {
    begin: () => draw(value, h('p', { class: 'about' }, 'Waiting for a message. The node does not store earlier ones unless they are retained.')),
    take(events) {
      const next = events.find(({ event }) => event === 'message');
      if (!next) return;
      waiting.abort();
      draw(value, wholeContent(indented(next)));
    },
    fail: (error) => draw(value, failure(error)),
  }, waiting.signal);
}

/**
 * Treats text as JSON, so that it is indented, if that loses nothing.
 * @param {Payload} message
 * @returns {Payload}
 */
function indented(message) {
  try {
    const payload = message.encoding === 'text' && JSON.parse(message.payload);
    if (typeof payload === 'object' && JSON.stringify(payload) === message.payload) return { encoding: 'json', payload };
  } catch {
    // The text is not JSON.
  }
  return message;
}

/** Returns the searchable text of a message. @param {Received} message */
const searched = (message) => [line(message), ...Object.entries(message.headers ?? {}).flat()].join(' ');

/**
 * @param {string} pattern
 * @param {Context} context
 * @param {import('./dom.js').Child} tools
 */
function messageTable(pattern, context, tools) {
  const hasTopics = isPattern(pattern);
  /** @type {import('./table.js').Column<Received>[]} */
  const columns = [
    { title: 'Time', show: (row) => (row.at_ms ? time(row.at_ms) : 'unknown'), by: (row) => row.number, width: '8rem' },
    { title: 'Content', show: (row) => [row.retained && retainedBadge(), ' ', h('span', { class: 'wide' }, headerList(row.headers)), ' ', line(row)], by: searched, kind: 'mono' },
    { title: 'Size', show: (row) => bytes(row.bytes), by: (row) => row.bytes, kind: 'number', width: '7rem', wide: true },
    { title: 'Publisher', show: (row) => node(row.publisher), by: (row) => nameOf(row.publisher), width: '10rem', wide: true },
  ];
  if (hasTopics) columns.splice(1, 0, { title: 'Topic', show: (row) => spelled(row.name), kind: 'mono', width: '25%' });
  return table({
    label: 'Messages', columns, tools, key: (row) => String(row.number), open: (row) => details(row, context), filter: 'Search messages', sort: [0, 'descending'],
    empty: empty('No messages yet.', h('a', { href: to('trace', ['publish'], { name: hasTopics ? '' : spelled(pattern) }) }, 'Trace a message')),
  });
}

/**
 * Renders the filter input. The node applies the filter, so only matching messages reach the browser.
 * @param {string} pattern
 * @param {Context} context
 */
function filterField(pattern, { params }) {
  const onchange = (/** @type {Event} */ event) => {
    const filter = /** @type {HTMLInputElement} */ (event.target).value.trim();
    location.hash = to('topics', [pattern], { ...Object.fromEntries(params), filter });
  };
  const attributes = { type: 'text', placeholder: 'json.amount > 10', title: 'Example: header.kind == "order" && json.amount > 10', onchange };
  return h('label', {}, 'Filter ', input('filter', params.get('filter') ?? '', attributes));
}

/**
 * @param {Received} message
 * @param {Context} context
 */
function details(message, context) {
  const headers = Object.entries(message.headers ?? {});
  openDialog(spelled(message.name), [
    facts([
      [message.live ? 'Received' : 'Published', message.at_ms ? time(message.at_ms) : 'at an unknown time'],
      ['Publisher', node(message.publisher)],
      ['Sequence number', message.sequence],
      ['Content', `${message.encoding}, ${bytes(message.bytes)}`],
    ]),
    headers.length > 0 && facts(headers),
    body(message, context),
  ], context.signal);
}
