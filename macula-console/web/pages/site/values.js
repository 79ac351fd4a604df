// The latest value of each topic of a site, from its history, its retained values and its current messages.

import { line } from '../../lib/contents.js';
import { draw, h } from '../../lib/dom.js';
import { isPresent, scopePrefix } from '../../lib/fleet.js';
import { ago, day, nodeNow, time } from '../../lib/format.js';
import { findLogs, isReport, queryTime, readPages } from '../../lib/history.js';
import { rows } from '../../lib/live.js';
import { sortable, sorted } from '../../lib/order.js';
import { levelsOf } from '../../lib/patterns.js';
import { to } from '../../lib/route.js';
import { shortTable } from '../../lib/short-table.js';
import { failure, prose } from '../../lib/ui.js';
import { WHOLE_MESH } from '../history/selection.js';

/** @typedef {import('../../types.d.ts').FleetSite} Site */
/** @typedef {import('../../types.d.ts').Payload & {topic: string, at_ms: number}} Message */
/** @typedef {Message & {name: string}} Value `name` is the topic as the site's devices write it */

/** A log can only be read forwards, so the search goes back in periods that start with this one and grow. */
const FIRST_PERIOD_MS = 60_000;
const PERIOD_GROWTH = 6;

/** The search ends after this many messages, or after this time. */
const SEARCHED_MAX = 5000;
const SEARCH_MS = 10_000;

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
        if ((site.scope || reading.publisher === site.id) && reading.at_ms >= (newest.get(reading.topic)?.at_ms ?? 0)) newest.set(reading.topic, reading);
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
  /** @type {Value[]} */
  let current = [];
  /** @type {string[]} */
  let prefix = [];
  /** @type {string[]} */
  let logs = [];
  const note = h('div', { class: 'about' }, 'Searching the history …');
  const liveError = h('div', { class: 'notes' });
  const list = shortTable({
    label: 'Values',
    key: (/** @type {Value} */ { name }) => name,
    href: ({ name, topic, at_ms }) => (logs.length ? to('history', [], { sites, topic: name, from: day(at_ms), to: day(at_ms) }) : to('topics', [topic])),
    columns: [
      { title: 'Topic', kind: 'mono', width: '35%', show: ({ name }) => h('span', { title: name }, name) },
      { title: 'Value', kind: 'mono', show: line },
      { title: 'Age', kind: 'number', width: '8rem', show: ({ at_ms }) => (at_ms ? ago(at_ms) : 'unknown') },
    ],
  }, (value) => `${value.name} ${line(value)}`);
  const named = (/** @type {Message} */ message) => ({ ...message, name: levelsOf(message.topic).slice(prefix.length).join('/') });
  const show = () => {
    const values = new Map(captured);
    for (const value of current) if (value.at_ms >= (values.get(value.name)?.at_ms ?? 0)) values.set(value.name, value);
    list.update(sorted([...values.values()], ({ name }) => sortable(name)));
  };
  const take = (/** @type {Message[]} */ messages) => {
    for (const value of messages.map(named)) if (value.at_ms >= (captured.get(value.name)?.at_ms ?? 0)) captured.set(value.name, value);
    show();
  };

  async function load() {
    if (site.scope) prefix = [...await scopePrefix(signal), site.scope];
    const pattern = [...prefix, '#'].join('/');
    logs = await findLogs(pattern, undefined, signal);
    // Without a scope, this would subscribe to the messages of all sites.
    if (site.scope) {
      rows(`topics  ${pattern}`, (all, { error }) => {
        current = [...all.values()].filter(({ topic }) => topic && !isReport(topic)).map(named);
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

  load().then((text) => draw(note, text), (error) => draw(note, failure(error)));
  const lastDay = !isPresent(site) && site.last_seen_ms ? day(site.last_seen_ms) : undefined;
  return h('section', { class: 'card values' },
    h('header', {}, h('h2', {}, 'Latest values'), h('a', { href: to('history', [], { sites, from: lastDay, to: lastDay }) }, 'Show the history')), list.element, liveError, note);
}
