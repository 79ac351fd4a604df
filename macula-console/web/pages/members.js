// Members page: the member list and the details of one member.

import { draw, h } from '../lib/dom.js';
import { ago, count, duration, id as short } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { knownNodes, nodeLabel, nameOf } from '../lib/names.js';
import { to } from '../lib/route.js';
import { table } from '../lib/table.js';
import { badge, card, copy, empty, facts } from '../lib/ui.js';
import { latest } from './events.js';

/** @typedef {import('../types.d.ts').Member} Member */
/** @typedef {import('../types.d.ts').Peer} Peer */
/** @typedef {import('../types.d.ts').Context} Context */

/** Tags that describe a node's location, in order of preference. */
const LOCATION_TAGS = ['zone', 'region', 'site', 'rack'];

/** Maximum number of tag values offered as filters. */
const ZONES_MAX = 12;

/** Maximum number of events shown for a member. */
const EVENTS_MAX = 20;

/** Sort order of states. Members that need attention come first. */
const URGENCY = { suspect: 0, dead: 1, alive: 2, left: 3 };

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'members',
  title: 'Members',
  count: (status) => status.members,
  search: (text) => [...knownNodes()]
    .filter(([id, { name }]) => id.startsWith(text.toLowerCase()) || name?.toLowerCase().includes(text.toLowerCase()))
    .slice(0, 8)
    .map(([id, { state }]) => ({ title: nameOf(id), hint: state === 'alive' ? short(id) : state, href: to('members', [id]), icon: 'members' })),
  open: (root, context) => (context.path[0] ? openOne(root, context, context.path[0]) : openAll(root, context)),
};

/** @param {Record<string, string>} tags */
const shownTags = (tags) => Object.entries(tags).map(([name, value]) => h('span', { class: 'tag' }, value ? `${name}=${value}` : name));

/** @param {Record<string, string>} tags */
const textOf = (tags) => Object.entries(tags).map(([name, value]) => `${name}=${value}`).join(' ');

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openAll(root, { signal }) {
  const summary = h('div', { class: 'summary' });
  const members = table({
    label: 'Members',
    key: (/** @type {Member} */ member) => member.id,
    href: (member) => to('members', [member.id]),
    filter: 'Filter by name, id, state, tag, address',
    sort: [1, 'ascending'],
    columns: [
      { title: 'Node', by: ({ id, name }) => `${name ?? '~'} ${id}`, width: '14rem', show: ({ id, is_self }) => [nodeLabel(id), is_self && h('small', {}, ' this node')] },
      { title: 'State', by: ({ state }) => `${URGENCY[state]} ${state}`, width: '7rem',
        show: ({ state, certificate }) => [badge(state), certificate && badge(certificate, certificate === 'revoked' ? 'revoked' : 'no certificate')] },
      { title: 'Since', kind: 'number', by: ({ since_ms }) => -since_ms, width: '7rem', show: ({ since_ms }) => ago(since_ms) },
      { title: 'Tags', wide: true, by: ({ tags }) => textOf(tags), show: ({ tags }) => shownTags(tags) },
      { title: 'Address', kind: 'mono', wide: true, by: ({ addrs }) => addrs.join(' '), width: '12rem', show: ({ addrs }) => addrs[0] },
      { title: 'Id', kind: 'mono', wide: true, by: ({ id }) => id, width: '7.5rem', show: ({ id }) => short(id) },
    ],
    empty: 'No members are known yet.',
    tools: summary,
  });
  root.append(members.element);
  rows('members', (all) => {
    members.update(all.values());
    draw(summary, zones([...all.values()], members));
  }, signal);
}

/**
 * Renders a filter button for each zone, with its member count.
 * @param {Member[]} all
 * @param {import('../lib/table.js').Table<Member>} members
 */
function zones(all, members) {
  const here = all.filter(({ state }) => state === 'alive' || state === 'suspect');
  const tag = LOCATION_TAGS.find((place) => here.some(({ tags }) => tags[place]));
  if (!tag) return null;
  /** @type {Map<string, number>} */
  const sizes = new Map();
  for (const { tags } of here) if (tags[tag]) sizes.set(tags[tag], (sizes.get(tags[tag]) ?? 0) + 1);
  const largest = [...sizes].sort((a, b) => b[1] - a[1]).slice(0, ZONES_MAX);
  return largest.map(([zone, size]) => {
    const words = `${tag}=${zone}`;
    const isOn = members.words === words;
    return h('button', { type: 'button', class: 'chip', 'aria-pressed': String(isOn), onclick: () => members.search(isOn ? '' : words) }, zone, h('span', { class: 'amount' }, size));
  });
}

/**
 * @param {HTMLElement} root
 * @param {Context} context
 * @param {string} id
 */
function openOne(root, { signal, heading }, id) {
  /** @type {Member | undefined} */
  let member;
  /** @type {Peer | undefined} */
  let peer;
  let isKnown = false;
  /** @type {import('../types.d.ts').NodeEvent[]} */
  let about = [];
  const show = () => {
    heading(h('a', { href: to('members') }, 'Members'), ' › ', nameOf(id));
    if (!isKnown) return;
    if (!member) return draw(root, empty(`No member has the id ${id}.`, 'Members that died or left are forgotten after some time.'));
    const { addrs, state, since_ms, tags, is_self, certificate } = member;
    draw(root, h('div', { class: 'cards' },
      card('Member', facts([
        ['State', [badge(state), ' for ', ago(since_ms)]],
        ['Id', h('span', { class: 'mono wrap' }, id, copy(id, 'the id'))],
        ['Addresses', addrs.map((addr) => h('div', { class: 'mono' }, addr))],
        ['Tags', Object.keys(tags).length > 0 && shownTags(tags)],
        ['Certificate', certificate && badge(certificate)],
      ])),
      card('Connection', is_self ? h('p', {}, 'This is the node that serves this page.') : peer ? facts([
        ['Round trip', duration(peer.rtt_us / 1000)],
        ['Remote address', h('span', { class: 'mono' }, peer.remote)],
        ['Opened by', peer.direction === 'out' ? 'this node' : 'the peer'],
        ['Sent', count(peer.frames_sent, 'frame')],
        ['Received', count(peer.frames_received, 'frame')],
        ['Software', peer.agent],
      ]) : h('p', {}, state === 'alive'
        ? 'Not connected. This is normal in a large mesh, where nodes connect on demand.'
        : 'Not connected.'))),
      about.length > 0 && card('Recent events', latest(about)));
  };
  rows('members', (all) => {
    [member, isKnown] = [all.get(id), true];
    show();
  }, signal);
  rows('peers', (all) => {
    peer = all.get(id);
    show();
  }, signal);
  rows('events', (all) => {
    about = [...all.values()].filter(({ fields }) => Object.values(fields).includes(id)).slice(-EVENTS_MAX);
    show();
  }, signal);
  show();
}
