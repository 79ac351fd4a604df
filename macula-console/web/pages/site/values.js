// The latest value of each topic of a site, from its history, its retained values and its current messages.
//
// Other nodes publish commands under the same prefix. They are listed apart, because they may never have reached the site.

import { line } from '../../lib/contents.js';
import { draw, h } from '../../lib/dom.js';
import { isPresent, scopePrefix } from '../../lib/fleet.js';
import { ago, day, nodeNow, time } from '../../lib/format.js';
import { findLogs, isReport, queryTime, readPages } from '../../lib/history.js';
import { rows } from '../../lib/live.js';
import { nameOf, scopeOf } from '../../lib/names.js';
import { sortable, sorted } from '../../lib/order.js';
import { levelsOf } from '../../lib/patterns.js';
import { to } from '../../lib/route.js';
import { shortTable } from '../../lib/short-table.js';
import { failure, prose } from '../../lib/ui.js';
import { WHOLE_MESH } from '../history/selection.js';
import { shownFields } from './fields.js';

/** @typedef {import('../../types.d.ts').FleetSite} Site */
/** @typedef {import('../../types.d.ts').Payload & {topic: string, publisher: string, at_ms: number}} Message */
/** @typedef {Message & {name: string}} Value `name` is the topic as the site's devices write it */

/** A log can only be read forwards, so the search goes back in periods that start with this one and grow. */
const FIRST_PERIOD_MS = 60_000;
const PERIOD_GROWTH = 6;

/** The search ends after this many messages, or after this time. */
const SEARCHED_MAX = 5000;
const SEARCH_MS = 10_000;

/** Returns a key that differs for each topic and publisher. @param {Message} message */
const sourceOf = ({ topic, publisher }) => `${publisher} ${topic}`;

/** Returns whether a site has published a message. An unknown node counts as one of its former boards. @param {Site} site @param {Message} message */
function isFrom(site, { publisher }) {
  const scope = scopeOf(publisher);
  return publisher === site.id || scope === undefined || scope?.toLowerCase() === site.scope?.toLowerCase();
}

/** Returns the newest value of each topic, sorted by name. @param {Value[]} values */
function newestOf(values) {
  const newest = new Map(sorted(values, ({ at_ms }) => at_ms).map((value) => [value.name, value]));
  return sorted([...newest.values()], ({ name }) => sortable(name));
}

/**
 * Passes on a site's newest captured messages. Returns the time back to which it has searched, or 0 for the whole log.
 * @param {import('../../lib/history.js').Query} query
 * @param {Site} site
 * @param {(messages: Message[]) => void} take
 * @param {AbortSignal} signal
 */
async function searchBackwards(query, site, take, signal) {
  const anchor = (!isPresent(site) && site.last_seen_ms) || nodeNow();
  const deadline = Date.now() + SEARCH_MS;
  let searched = 0;
  let until = Infinity;
  for (let period = FIRST_PERIOD_MS; until > 0 && searched < SEARCHED_MAX; period *= PERIOD_GROWTH) {
    const since = Math.max(0, anchor - period);
    /** @type {Map<string, Message>} */
    const newest = new Map();
    const isComplete = await readPages({ ...query, since: queryTime(since), until: until < Infinity ? queryTime(until) : undefined }, (page) => {
      searched += page.length;
      for (const reading of page) {
        if ((site.scope || reading.publisher === site.id) && reading.at_ms >= (newest.get(sourceOf(reading))?.at_ms ?? 0)) newest.set(sourceOf(reading), reading);
      }
      return Date.now() < deadline;
    }, signal);
    // The unread part of a period has its newest values.
    if (!isComplete) return Math.min(until, anchor);
    take([...newest.values()]);
    until = since;
  }
  return until;
}

/** @param {Site} site @param {AbortSignal} signal */
export function valuesCard(site, signal) {
  const sites = site.scope ?? WHOLE_MESH;
  /** @type {Map<string, Value>} */
  const captured = new Map();
  /** @type {Map<string, Value>} */
  let current = new Map();
  /** @type {string[]} */
  let prefix = [];
  /** @type {string[]} */
  let logs = [];
  const note = h('div', { class: 'about' }, 'Searching the history …');
  const liveError = h('div', { class: 'notes' });
  /** @type {(label: string, more: import('../../lib/table.js').Column<Value>[]) => ReturnType<typeof shortTable<Value>>} */
  const valueTable = (label, more) => shortTable({
    label,
    key: (/** @type {Value} */ { name }) => name,
    href: ({ name, topic, at_ms }) => (logs.length ? to('history', [], { sites, topic: name, from: day(at_ms), to: day(at_ms) }) : to('topics', [topic])),
    columns: [
      { title: 'Topic', kind: 'mono', width: '28%', show: ({ name }) => h('span', { title: name }, name) },
      { title: 'Value', kind: 'mono', show: shownFields },
      ...more,
      { title: 'Age', kind: 'number', width: '8rem', show: ({ at_ms }) => (at_ms ? ago(at_ms) : 'unknown') },
    ],
  }, (value) => `${value.name} ${line(value)}`);
  const list = valueTable('Values', []);
  const sent = valueTable('Commands', [{ title: 'Sender', wide: true, width: '10rem', show: ({ publisher }) => nameOf(publisher) }]);
  const sentTitle = h('div', { class: 'notes' });
  const named = (/** @type {Message} */ message) => ({ ...message, name: levelsOf(message.topic).slice(prefix.length).join('/') });
  const show = () => {
    const values = [...captured.values(), ...current.values()];
    const foreign = newestOf(values.filter((value) => !isFrom(site, value)));
    list.update(newestOf(values.filter((value) => isFrom(site, value))));
    sent.update(foreign);
    draw(sentTitle, foreign.length > 0 && [h('h3', {}, 'Published by other nodes'),
      h('p', { class: 'about' }, prose('These messages may not have reached the site. It gets only the topics in its `scope.import` that a client there subscribes to.'))]);
  };
  const take = (/** @type {Message[]} */ messages) => {
    for (const value of messages.map(named)) if (value.at_ms >= (captured.get(sourceOf(value))?.at_ms ?? 0)) captured.set(sourceOf(value), value);
    show();
  };

  async function load() {
    if (site.scope) prefix = [...await scopePrefix(signal), site.scope];
    const pattern = [...prefix, '#'].join('/');
    logs = await findLogs(pattern, undefined, signal);
    // Without a scope, this would subscribe to the messages of all sites.
    if (site.scope) {
      rows(`topics  ${pattern}`, (all, { error }) => {
        // The view has only a topic's last message, and a command must not displace the site's own value.
        const latest = [...all.values()].filter(({ topic }) => topic && !isReport(topic)).map(named);
        current = new Map([...current.values()].filter(({ topic }) => all.has(topic)).concat(latest).map((value) => [sourceOf(value), value]));
        draw(liveError, error && failure(error));
        show();
      }, signal);
    }
    if (!logs.length) {
      return site.scope ? prose('No log captures this site, so only retained values and new messages appear. `macula_ctl log capture` starts a history.')
        : ['This node has no scope, and no log captures its messages. ', h('a', { href: to('topics') }, 'See the topics of the whole mesh')];
    }
    let since = 0;
    for (const name of logs) since = Math.max(since, await searchBackwards({ name, pattern }, site, take, signal));
    if (since > 0) return ['The history was searched back to ', time(since), '.'];
    return !captured.size && ['The history has no earlier readings from here.', site.scope && prose(' Only the topics in `scope.export` leave a site.')];
  }

  rows('names', show, signal);
  load().then((text) => draw(note, text), (error) => draw(note, failure(error)));
  const lastDay = !isPresent(site) && site.last_seen_ms ? day(site.last_seen_ms) : undefined;
  return h('section', { class: 'card values' },
    h('header', {}, h('h2', {}, 'Latest values'), h('a', { href: to('history', [], { sites, from: lastDay, to: lastDay }) }, 'Show the history')), list.element, liveError, note, sentTitle, sent.element);
}
