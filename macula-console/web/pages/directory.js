// Directory page: the routing table by distance, and lookups replayed round by round.

import { get } from '../lib/api.js';
import { draw, h } from '../lib/dom.js';
import { bytes, count, duration, number } from '../lib/format.js';
import { icon } from '../lib/icons.js';
import { rows } from '../lib/live.js';
import { nameOf, node } from '../lib/names.js';
import { here, to } from '../lib/route.js';
import { badge, card, empty, failure, field } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Bucket} Bucket */
/** @typedef {import('../types.d.ts').Lookup} Lookup */
/** @typedef {import('../types.d.ts').LookupQuestion} Question */

/** Lookup kinds by API parameter name. */
const KINDS = { topic: 'Subscribers of a topic or pattern', procedure: 'Providers of a procedure', key: 'Records at a key' };

/** How long each round is shown before the next one appears. */
const ROUND_MS = 900;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'directory',
  title: 'Directory',
  count: (status) => status.routing_contacts,
  open(root, { params, signal }) {
    const [result, buckets] = [h('div', { 'aria-live': 'polite' }), h('div')];
    const kind = Object.keys(KINDS).find((kind) => params.has(kind)) ?? 'topic';
    const asked = params.get(kind) ?? '';
    root.append(
      card('Lookup', form(kind, asked), result),
      card('Routing table', h('p', { class: 'about' },
        'Nodes are closer the more leading id bits they share. This node knows all nearby nodes, and a few at each greater distance.'), buckets));
    rows('directory', (all) => draw(buckets, drawBuckets([...all.values()])), signal);
    if (asked) void lookUp(result, kind, asked, signal);
  },
};

/**
 * @param {string} kind
 * @param {string} asked
 */
function form(kind, asked) {
  const option = (/** @type {[string, string]} */ [value, text]) => h('option', { value, selected: value === kind }, text);
  const select = h('select', { name: 'kind' }, Object.entries(KINDS).map(option));
  const input = h('input', { type: 'text', name: 'what', value: asked, required: true, placeholder: 'home.kitchen', autocomplete: 'off', spellcheck: 'false' });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const address = to('directory', [], { [select.value]: input.value.trim() });
    // Repeating a lookup leaves the URL unchanged, so trigger the navigation explicitly.
    if (address === to('directory', [], Object.fromEntries(here().params))) dispatchEvent(new Event('hashchange'));
    else location.hash = address;
  };
  return h('form', { class: 'line', onsubmit }, field('Type', select), field('Name', input), h('button', { type: 'submit', class: 'main' }, 'Look up'));
}

/**
 * @param {HTMLElement} result
 * @param {string} kind
 * @param {string} asked
 * @param {AbortSignal} signal
 */
async function lookUp(result, kind, asked, signal) {
  draw(result, h('p', { class: 'about' }, 'Looking up …'));
  try {
    const found = /** @type {Lookup} */ (await get('/v1/lookup', { [kind]: asked }, signal));
    replay(result, found, signal, kind === 'topic' ? asked : '');
  } catch (error) {
    if (!signal.aborted) draw(result, failure(error));
  }
}

/**
 * Animates the rounds of a lookup.
 * @param {HTMLElement} result
 * @param {Lookup} found
 * @param {AbortSignal} signal
 * @param {string} topic the topic or pattern that was looked up, or empty for other kinds
 */
function replay(result, found, signal, topic) {
  const rounds = Math.max(0, ...found.questions.map(({ round }) => round));
  const reducesMotion = matchMedia('(prefers-reduced-motion: reduce)').matches;
  let shown = reducesMotion ? rounds : 1;
  let timer = 0;
  const tick = () => {
    clearInterval(timer);
    timer = window.setInterval(() => {
      shown += 1;
      if (shown > rounds) clearInterval(timer);
      show();
    }, ROUND_MS);
  };
  const again = () => {
    shown = 1;
    show();
    tick();
  };
  const show = () => draw(result, drawLookup(found, shown, rounds),
    shown > rounds || reducesMotion ? [drawRecords(found, topic), rounds > 1 && h('p', {}, h('button', { type: 'button', onclick: again }, icon('play'), 'Replay'))] : null);
  signal.addEventListener('abort', () => clearInterval(timer));
  if (reducesMotion) shown = rounds + 1;
  show();
  if (!reducesMotion) tick();
}

/**
 * Renders rounds 1 to `shown`. Nodes further to the right are closer to the key.
 * @param {Lookup} found
 * @param {number} shown
 * @param {number} rounds
 */
function drawLookup({ questions, took_us }, shown, rounds) {
  if (!questions.length) return h('p', {}, 'No other node had to be queried.');
  const bits = questions.map(({ shared_bits }) => shared_bits);
  const [least, most] = [Math.min(...bits), Math.max(...bits)];
  const lines = questions.filter(({ round }) => round <= shown).map((question, at, all) => {
    const near = most === least ? 1 : (question.shared_bits - least) / (most - least);
    const isFirst = all[at - 1]?.round !== question.round;
    return h('li', { 'data-key': at, class: isFirst && 'first' }, h('span', { class: 'about' }, isFirst && `Round ${question.round}`), drawQuestion(question, near));
  });
  return [
    h('p', {}, `${count(questions.length, 'query', 'queries')} in ${count(rounds, 'round')}, ${duration(took_us / 1000)}.`),
    h('div', { class: 'lookup' }, h('div', { class: 'scale about', 'aria-hidden': 'true' }, h('span', {}, `far from the key: ${count(least, 'shared bit')}`), h('span', {}, `near: ${most}`)),
      h('ol', {}, lines)),
  ];
}

/**
 * @param {Question} question
 * @param {number} near closeness to the key, from 0 (farthest) to 1 (closest)
 */
function drawQuestion({ asked, answer, took_us }, near) {
  const said = answer.outcome === 'answered'
    ? [answer.records > 0 ? badge('ok', count(answer.records, 'record')) : `returned ${count(answer.contacts, 'node')}`, took_us !== undefined && ` in ${duration(took_us / 1000)}`]
    : [badge(answer.outcome === 'failed' ? 'failed' : 'none', answer.outcome === 'failed' ? 'no response' : 'not awaited')];
  const parts = [node(asked), h('small', {}, said)];
  // Put the label on the side that has room for it.
  return near > 0.5
    ? h('div', { class: 'asked near', style: { 'padding-right': `${(1 - near) * 100}%` } }, parts.reverse())
    : h('div', { class: 'asked', style: { 'padding-left': `${near * 100}%` } }, parts);
}

/**
 * Returns the wildcard patterns that match a topic but are announced under other keys, such as
 * `home.kitchen.#`, `home.#` and `#`.
 * @param {string} topic
 */
function patterns(topic) {
  if (!topic || /[*#]/.test(topic)) return [];
  const parts = topic.split('.');
  return parts.map((_, at) => `${parts.slice(0, parts.length - at).join('.')}.#`).concat('#');
}

/**
 * @param {Lookup} found
 * @param {string} topic
 */
function drawRecords({ key, records, records_estimate }, topic) {
  const others = patterns(topic).map((pattern) => [' ', h('a', { class: 'chip', href: to('directory', [], { topic: pattern }) }, pattern)]);
  const about = [others.length > 0 && h('p', {}, 'Wildcard subscribers are announced under other keys:', others), h('p', { class: 'about' }, 'Key ', h('span', { class: 'mono wrap' }, key))];
  if (!records.length) return [empty('No announcements found.'), about];
  const more = records_estimate > records.length && `, of about ${number(records_estimate)}`;
  return [h('h3', {}, 'Found ', count(records.length, 'announcement'), more),
    h('ul', { class: 'faces' }, records.map(({ announcer, value_bytes }) => h('li', {}, node(announcer), h('small', {}, bytes(value_bytes))))), about];
}

/** @param {Bucket[]} buckets */
function drawBuckets(buckets) {
  const used = buckets.filter(({ contacts, waiting }) => contacts.length || waiting);
  if (!used.length) return empty('The routing table is empty.');
  const row = (/** @type {Bucket} */ { shared_bits, contacts, waiting }) => h('tr', { 'data-key': shared_bits },
    h('th', { scope: 'row', class: 'number' }, shared_bits),
    h('td', { class: 'number wide' }, shared_bits < 20 ? `1/${number(2 ** (shared_bits + 1))}` : 'less than a millionth'),
    h('td', { class: 'number' }, contacts.length, waiting > 0 && h('small', {}, ` +${waiting}`)),
    h('td', { class: 'wrap' }, h('ul', { class: 'faces' }, contacts.map(({ id, rtt_us }) =>
      h('li', { 'data-key': id, title: `${nameOf(id)}${rtt_us === undefined ? '' : `, ${duration(rtt_us / 1000)} round trip`}` }, node(id))))));
  return h('table', { class: 'buckets' },
    h('thead', {}, h('tr', {}, h('th', { scope: 'col', class: 'number' }, 'Shared bits'), h('th', { scope: 'col', class: 'number wide' }, 'Share of all nodes'),
      h('th', { scope: 'col', class: 'number' }, 'Contacts'), h('th', { scope: 'col' }, 'Nodes'))),
    h('tbody', {}, used.map(row)));
}
