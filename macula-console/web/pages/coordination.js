// Groups, elections, locks and logs.

import { ApiError, post } from '../lib/api.js';
import { contentField, line, typed } from '../lib/contents.js';
import { draw, h } from '../lib/dom.js';
import { form, input } from '../lib/form.js';
import { bytes, count, duration, id as short, number, time } from '../lib/format.js';
import { usageOf } from '../lib/history.js';
import { rows } from '../lib/live.js';
import { node } from '../lib/names.js';
import { inRealm, realmChoice } from '../lib/realms.js';
import { to } from '../lib/route.js';
import { follow, poll } from '../lib/stream.js';
import { table } from '../lib/table.js';
import { folded, tabs } from '../lib/tabs.js';
import { badge, card, empty, facts, failure, field } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').Group} Group */
/** @typedef {import('../types.d.ts').Election} Election */
/** @typedef {import('../types.d.ts').Lock} Lock */
/** @typedef {import('../types.d.ts').Log} Log */
/** @typedef {import('../types.d.ts').LogEntry} LogEntry */

/** Maximum number of log entries displayed. */
const ENTRIES_MAX = 1000;

/** Maximum number of logs whose reach is shown, and the interval between the requests for it. */
const USAGES_MAX = 50;
const USAGE_PERIOD_MS = 30_000;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'coordination',
  title: 'Coordination',
  open(root, context) {
    const [kind, name] = context.path;
    return kind === 'log' && name ? openLog(root, name, context) : openAll(root, context);
  },
};

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openAll(root, context) {
  const { params, signal } = context;
  const realm = params.get('realm') ?? undefined;
  const group = h('div', { class: 'cards' });
  const note = h('div', {});
  const shown = params.get('show');
  const { view, list } = shown === 'locks' ? locks() : shown === 'logs' ? logs(realm, signal) : elections();
  draw(root, realmChoice('coordination', context), group,
    tabs('coordination', context, [['elections', 'Elections'], ['locks', 'Locks'], ['logs', 'Logs']]),
    shown === 'logs' && folded('New log', createLog(realm)), note, list.element);
  rows('groups', (all, { error }) => {
    const groups = [...all.values()].filter((row) => !realm || row.realm === realm);
    draw(group, error ? failure(error) : groups.map(groupCard));
  }, signal);
  rows(inRealm(view, params), (all, { error }) => {
    list.update(all.values());
    draw(note, error && failure(error));
  }, signal);
}

/** @param {Group} group */
function groupCard(group) {
  const state = !group.group ? badge('none', 'not founded') : group.has_majority ? badge('ok', 'has a majority') : badge('failed', 'has no majority');
  const nodes = (/** @type {string[]} */ ids) => ids.length > 0 && h('ul', { class: 'faces' }, ids.map((each) => h('li', {}, node(each))));
  return card(['Group of realm ', h('span', { class: 'mono' }, group.realm), ' ', state],
    trouble(group).map(([tone, text]) => h('div', { class: 'notice', 'data-tone': tone }, badge(tone, tone === 'failed' ? 'Problem' : 'Note'), h('p', {}, text))),
    facts([
      ['Leader', group.leader ? node(group.leader) : 'none'],
      ['Voters', nodes(group.voters)],
      ['Unreachable', nodes(group.silent)],
      ['Learners', nodes(group.learners)],
      ['This node', group.role],
      ['Term', group.term],
      ['Commands', group.applied !== undefined && group.applied !== null && `${number(group.applied)} applied of ${number(group.last ?? 0)}`],
    ]));
}

/**
 * @param {Group} group
 * @returns {[string, string][]}
 */
function trouble({ foreign, stopped, unkept, recovering, grants_in_ms: wait, group, has_majority: works, silent }) {
  const found = /** @type {[string, string | false | undefined | null][]} */ ([
    ['failed', foreign && `This realm has a second group, ${short(foreign.group)}. One of the two must be abandoned. See macula_ctl groups.`],
    ['failed', group && !works && `Elections, locks and logs are unavailable until a majority of the voters responds: ${count(silent.length, 'voter')} cannot be reached.`],
    ['failed', stopped && `This node no longer participates in the group: ${stopped}`],
    ['warning', unkept],
    ['warning', recovering && `The group was recovered and grants no leases until earlier ones have expired${wait ? `, in ${duration(wait)}` : ''}.`],
  ]);
  return /** @type {[string, string][]} */ (found.filter(([, text]) => text));
}

function elections() {
  const list = table({
    label: 'Elections',
    columns: /** @type {import('../lib/table.js').Column<Election>[]} */ ([
      { title: 'Election', show: (row) => row.election, kind: 'mono' },
      { title: 'Leader', show: (row) => node(row.leader), width: '12rem' },
      { title: 'Value', show: (row) => line(row.value), kind: 'mono', wide: true },
      { title: 'Fencing token', show: (row) => row.token, kind: 'mono', wide: true, width: '9rem' },
      { title: 'Waiting', show: (row) => row.waiting, by: (row) => row.waiting, kind: 'number', width: '6rem' },
    ]),
    key: (row) => row.election,
    empty: empty('No active elections.', h('code', {}, 'macula_ctl election campaign NAME')),
  });
  return { view: 'elections', list };
}

function locks() {
  const list = table({
    label: 'Locks',
    columns: /** @type {import('../lib/table.js').Column<Lock>[]} */ ([
      { title: 'Lock', show: (row) => row.lock, kind: 'mono' },
      { title: 'Holder', show: (row) => [node(row.holder), row.holders > 1 && ` and ${count(row.holders - 1, 'other')}`], width: '14rem' },
      { title: 'Mode', show: (row) => row.mode, width: '7rem', wide: true },
      { title: 'Waiting', show: (row) => row.waiting, by: (row) => row.waiting, kind: 'number', width: '6rem' },
    ]),
    key: (row) => row.lock,
    empty: empty('No lock is held.', h('code', {}, 'macula_ctl lock NAME COMMAND')),
  });
  return { view: 'locks', list };
}

/** @param {string | undefined} realm @param {AbortSignal} signal */
function logs(realm, signal) {
  /** @type {Map<string, import('../types.d.ts').LogUsage | undefined>} */
  const usages = new Map();
  const reach = (/** @type {Log} */ { log }) => (usages.get(log)?.oldest_ms ? usages.get(log) : undefined);
  const list = table({
    label: 'Logs',
    columns: /** @type {import('../lib/table.js').Column<Log>[]} */ ([
      { title: 'Log', show: (row) => row.log, kind: 'mono' },
      { title: 'Entries', show: (row) => number(row.next - row.first), by: (row) => row.next - row.first, kind: 'number', width: '7rem' },
      { title: 'Size', show: (row) => bytes(row.bytes), by: (row) => row.bytes, kind: 'number', width: '7rem' },
      { title: 'Holds', show: (row) => reach(row)?.holds, by: (row) => -(reach(row)?.oldest_ms ?? Number.MAX_SAFE_INTEGER), kind: 'number', width: '10rem' },
      { title: 'Retention', show: (row) => limits(row.retention), wide: true },
    ]),
    key: (row) => row.log,
    href: (row) => to('coordination', ['log', row.log], { realm }),
    empty: empty('No logs yet. Appending an entry creates one.'),
  });
  const readUsages = async (/** @type {AbortSignal} */ seen) => {
    for (const { log } of list.all.toSorted((a, b) => b.bytes - a.bytes).slice(0, USAGES_MAX)) usages.set(log, await usageOf(log, realm, seen));
  };
  // The table redraws only rows that it has not seen.
  const take = () => list.update(list.all.map((row) => ({ ...row })));
  let isPolled = false;
  const update = (/** @type {Iterable<Log>} */ all) => {
    list.update(all);
    if (isPolled || !list.all.length) return;
    isPolled = true;
    poll(USAGE_PERIOD_MS, readUsages, { take, fail: take }, signal);
  };
  return { view: 'logs', list: { element: list.element, update } };
}

/** @param {Log['retention']} retention */
function limits({ entries, bytes: size, age_ms: age }) {
  const all = [entries && count(entries, 'entry', 'entries'), size && bytes(size), age && duration(age)].filter(Boolean);
  return all.length ? `at most ${all.join(', ')}` : 'unlimited';
}

/** @param {string} [realm] */
function createLog(realm) {
  const fields = [field('Name', input('log', '', { required: true, placeholder: 'home.history' })), contentField('', 'First entry')];
  return form('Append', fields, async ({ log, payload }) => {
    await post('/v1/logs/append', { log: log.trim(), realm, entries: [typed(payload)] });
    location.hash = to('coordination', ['log', log.trim()], { realm });
    return null;
  }, { label: 'Create a log' });
}

/**
 * @param {HTMLElement} root
 * @param {string} log
 * @param {Context} context
 */
function openLog(root, log, { params, signal, heading }) {
  const realm = params.get('realm') ?? undefined;
  heading('Log ', h('span', { class: 'mono' }, log));
  /** @type {LogEntry[]} */
  let entries = [];
  const list = table({
    label: 'Entries',
    columns: /** @type {import('../lib/table.js').Column<LogEntry>[]} */ ([
      { title: 'Offset', show: (row) => row.offset, by: (row) => row.offset, kind: 'number', width: '6rem' },
      { title: 'Entry', show: (row) => line(row), kind: 'mono' },
      { title: 'Appended', show: (row) => time(row.at_ms), by: (row) => row.at_ms, width: '9rem', wide: true },
    ]),
    key: (row) => String(row.offset),
    filter: 'Search entries',
    sort: [0, 'descending'],
  });
  const [about, note] = [h('p', { class: 'about' }), h('div', {})];
  const append = form('Append', [contentField('', 'Entry')], async ({ payload }) => {
    const { first } = await post('/v1/logs/append', { log, realm, entries: [typed(payload)] });
    return h('p', {}, `Appended at offset ${first} and persisted by a majority of the voters.`);
  });
  draw(root, about, folded('Append an entry', append), note, list.element);
  let isFollowed = false;
  rows(inRealm('logs', params), (all, { error }) => {
    /** @type {Log | undefined} */
    const known = all.get(log);
    draw(about, error ? failure(error) : known ? `${count(known.next - known.first, 'entry', 'entries')}, ${bytes(known.bytes)}; retention: ${limits(known.retention)}.` : 'This log does not exist. Appending an entry creates it.');
    if (!known || isFollowed) return;
    isFollowed = true;
    tail(Math.max(known.first, known.next - ENTRIES_MAX));
  }, signal);
  const tail = (/** @type {number} */ from) => follow('/v1/logs/tail', { name: log, realm, from }, {
    begin: () => (entries = []),
    take(lines) {
      for (const each of lines) {
        if (each.failed) draw(note, failure(new ApiError(each.failed, 200)));
        else if (each.rewound) draw(note, h('p', { class: 'about' }, each.rewound));
        else entries.push(each);
      }
      entries = [...new Map(entries.map((entry) => [entry.offset, entry])).values()].slice(-ENTRIES_MAX);
      list.update(entries);
    },
    fail: (error) => draw(note, failure(error)),
  }, signal);
}

