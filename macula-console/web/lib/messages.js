// Live list of a topic's latest messages, with pause, filter and details.

import { del } from './api.js';
import { content, headerList, line } from './contents.js';
import { draw, h } from './dom.js';
import { bytes, count, time } from './format.js';
import { input } from './form.js';
import { nameOf, node } from './names.js';
import { realmChoice } from './realms.js';
import { to } from './route.js';
import { follow } from './stream.js';
import { table } from './table.js';
import { button, empty, facts, failure, toast } from './ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').Message & {at: number, number: number}} Received */

/** Maximum number of buffered messages. The oldest are discarded first. */
const BUFFERED_MAX = 500;

/**
 * @param {string} pattern
 * @param {Context} context
 */
export function messages(pattern, context) {
  const { params, signal } = context;
  /** @type {Received[]} newest first */
  let received = [];
  let [isPaused, total, lost, number] = [false, 0, 0, 0];
  let streams = 0;
  const note = h('div', { class: 'about' });
  const list = messageTable(pattern, [filterField(pattern, context), realmChoice('topics', context),
    button('Pause', (event) => {
      isPaused = !isPaused;
      draw(/** @type {HTMLElement} */ (event.currentTarget), isPaused ? 'Resume' : 'Pause');
      show();
    }),
    button('Clear', () => {
      [received, total, lost] = [[], 0, 0];
      streams = Math.min(streams, 1);
      list.update(received);
      show();
    })]);
  const show = () => {
    if (!isPaused) list.update(received);
    draw(note, isPaused ? 'Paused: new messages are buffered. ' : 'Listening. ', count(total, 'message'), ' so far',
      lost > 0 && `, and ${count(lost, 'message')} dropped because this page could not keep up`, '.',
      streams > 1 && ' The subscription was interrupted: messages published in the meantime are missing.');
  };
  draw(note, 'Subscribing…');
  const query = { pattern, realm: params.get('realm'), filter: params.get('filter'), retained: true, queue: BUFFERED_MAX, look: true };
  follow('/v1/subscribe', query, {
    begin: () => (streams += 1),
    take(events) {
      const at = Date.now();
      for (const event of events) {
        if (event.event === 'lagged') lost += event.lost;
        if (event.event === 'message') {
          total += 1;
          received.push({ ...event, at, number: number++ });
        }
      }
      received = received.slice(-BUFFERED_MAX);
      show();
    },
    fail: (error) => draw(note, failure(error)),
  }, signal);
  return h('div', { class: 'messages' }, note, list.element);
}

/** Returns the searchable text of a message. @param {Received} message */
const searched = (message) => [line(message), ...Object.entries(message.headers ?? {}).flat()].join(' ');

/**
 * @param {string} pattern
 * @param {import('./dom.js').Child} tools
 */
function messageTable(pattern, tools) {
  const hasTopics = /[*#]/.test(pattern);
  /** @type {import('./table.js').Column<Received>[]} */
  const columns = [
    { title: 'Time', show: (row) => (row.retained ? 'retained' : time(row.at)), by: (row) => row.number, width: '6.5rem' },
    { title: 'Content', show: (row) => [headerList(row.headers), ' ', line(row)], by: searched, kind: 'mono' },
    { title: 'Publisher', show: (row) => node(row.publisher), by: (row) => nameOf(row.publisher), width: '10rem', wide: true },
  ];
  if (hasTopics) columns.splice(1, 0, { title: 'Topic', show: (row) => row.topic, kind: 'mono', width: '25%' });
  return table({
    label: 'Messages', columns, tools, key: (row) => String(row.number), open: details, filter: 'Search messages', sort: [0, 'descending'],
    empty: empty('No messages yet.', h('a', { href: to('trace', ['publish'], { name: hasTopics ? '' : pattern }) }, 'Trace a message')),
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

/** @param {Received} message */
function details(message) {
  const close = () => dialog.close();
  const headers = Object.entries(message.headers ?? {});
  const dialog = h('dialog', { class: 'details', 'aria-label': 'Message', onclose: () => dialog.remove(), onclick: (/** @type {Event} */ event) => event.target === dialog && close() },
    h('div', { class: 'inside' },
      h('header', {}, h('h2', { class: 'mono' }, message.topic), button('Close', close)),
      facts([
        [message.retained ? 'Retained value read at' : 'Received', time(message.at)],
        ['Publisher', node(message.publisher)],
        ['Realm', message.realm],
        ['Sequence number', message.sequence],
        ['Content', `${message.encoding}, ${bytes(new Blob([typeof message.payload === 'string' ? message.payload : (message.text ?? JSON.stringify(message.payload))]).size)}`],
      ]),
      headers.length > 0 && facts(headers),
      content(message),
      message.retained && h('div', { class: 'actions' }, button('Clear the retained value', () => clear(message).then(close, (error) => toast(error.message))))));
  document.body.append(dialog);
  dialog.showModal();
}

/** Clears a retained value, so that new subscribers no longer receive it. @param {Received} message */
async function clear({ topic, realm }) {
  const { cleared } = await del('/v1/retained', { topic, realm });
  toast(cleared ? 'Cleared' : 'This topic has no retained value that this node can clear');
}
