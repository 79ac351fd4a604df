// Members page: the member list and the details of one member.

import { inviteButton, mayAdmit, revokeButton } from '../lib/admission.js';
import { followMembers } from '../lib/details.js';
import { draw, h } from '../lib/dom.js';
import { ago, count, duration, id as short, remaining } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { knownNodes, nameOf, node, nodeLabel } from '../lib/names.js';
import { to } from '../lib/route.js';
import { sitesOf } from '../lib/sites.js';
import { table } from '../lib/table.js';
import { badge, card, copy, empty, facts } from '../lib/ui.js';
import { latest } from './events.js';

/** @typedef {import('../lib/details.js').DetailedMember} Member */
/** @typedef {import('../types.d.ts').Access} Access */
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

/** Renders the path to a member, with its relay. @param {Member} member */
const shownPath = ({ path, via, is_silent }) => (is_silent ? 'silent' : path === 'relayed' && via ? ['relayed via ', node(via)] : path);

/** Renders the path briefly, with the reason for a detour as its tooltip. @param {Member} member */
const pathCell = ({ path, via, path_reason, is_silent }) =>
  is_silent ? 'silent' : path && h('span', { title: path_reason && `${path}: ${path_reason}` }, path === 'relayed' && via ? `via ${nameOf(via)}` : path);

/** Renders a member's functions in the mesh, then the roles in its certificate. @param {Member} member */
const shownRoles = ({ duties, granted }) => [
  duties.map((duty) => h('span', { class: 'tag duty' }, duty)),
  granted?.roles.map((role) => h('span', { class: 'tag' }, role)),
];

/** @param {Member} member */
const rolesText = ({ duties, granted }) => [...duties, ...(granted?.roles ?? [])].join(' ');

/** @param {Member} member */
const shownProblem = ({ certificate }) => certificate && badge(certificate, certificate === 'revoked' ? 'revoked' : 'no certificate');

/** @type {import('../lib/table.js').Column<Member>[]} */
const COLUMNS = [
  { title: 'Node', by: ({ id, name }) => `${name ?? '~'} ${id}`, width: '11rem', show: ({ id, is_self }) => [nodeLabel(id), is_self && h('small', {}, ' this node')] },
  { title: 'State', by: ({ state, certificate }) => `${URGENCY[state]} ${state} ${certificate ?? ''}`, width: '7.5rem', show: (member) => shownProblem(member) ?? badge(member.state) },
  { title: 'Since', kind: 'number', wide: 'wider', by: ({ since_ms }) => -since_ms, width: '7rem', show: ({ since_ms }) => ago(since_ms) },
  { title: 'Path', by: ({ path, via }) => `${path ?? '~'} ${via ? `via ${nameOf(via)}` : ''}`, width: '8.5rem', show: pathCell },
  { title: 'RTT', kind: 'number', wide: 'wider', by: ({ rtt_us }) => rtt_us ?? -1, width: '5.75rem', show: ({ rtt_us }) => rtt_us !== undefined && duration(rtt_us / 1000) },
  { title: 'Roles', wide: true, by: rolesText, show: (member) => h('span', { title: rolesText(member) }, shownRoles(member)) },
  { title: 'Version', wide: 'wider', by: ({ version }) => version ?? '', width: '5.5rem', show: ({ version }) => version?.replace(/^macula\//, '') },
  { title: 'Certificate', kind: 'number', wide: 'wider', by: ({ granted }) => -(granted?.expires_ms ?? Number.MAX_SAFE_INTEGER), width: '7.75rem',
    show: ({ granted }) => granted && remaining(granted.expires_ms) },
  { title: 'Tags', wide: true, by: ({ tags }) => textOf(tags), show: ({ tags }) => shownTags(tags) },
  { title: 'Address', kind: 'mono', wide: 'widest', by: ({ addrs }) => addrs.join(' '), width: '12rem', show: ({ addrs }) => addrs[0] },
];

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openAll(root, { signal, params, heading }) {
  const siteKey = params.get('site');
  const invite = h('div', { class: 'summary' });
  const summary = h('div', { class: 'summary' });
  const members = table({
    label: 'Members',
    key: (/** @type {Member} */ member) => member.id,
    href: (member) => to('members', [member.id]),
    filter: 'Filter by name, id, state, path, role, tag',
    sort: [1, 'ascending'],
    columns: COLUMNS,
    empty: siteKey ? 'This site has no members.' : 'No members are known yet.',
    tools: [invite, summary],
  });
  root.append(members.element);
  followMembers((all) => {
    const site = siteKey ? sitesOf([...all.values()]).get(siteKey) : undefined;
    if (siteKey) heading(h('a', { href: to('members') }, 'Members'), ' › ', site?.label ?? siteKey);
    const shown = siteKey ? /** @type {Member[]} */ (site?.members ?? []) : [...all.values()];
    members.update(shown);
    draw(summary, zones(shown, members));
  }, signal);
  rows('node', (all) => {
    const access = all.get('node')?.access;
    draw(invite, mayAdmit(access) && inviteButton(access, signal));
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
  /** @type {Access | undefined} */
  let access;
  let isKnown = false;
  /** @type {import('../types.d.ts').NodeEvent[]} */
  let about = [];
  const show = () => {
    heading(h('a', { href: to('members') }, 'Members'), ' › ', nameOf(id));
    if (!isKnown) return;
    if (!member) return draw(root, empty(`No member has the id ${id}.`, 'Members that died or left are forgotten after some time.'));
    const { addrs, state, since_ms, tags, is_self, certificate, granted, relays } = member;
    const mayRevoke = !is_self && certificate !== 'revoked';
    draw(root, h('div', { class: 'cards' },
      card('Member', facts([
        ['State', [badge(state), ' for ', ago(since_ms)]],
        ['Id', h('span', { class: 'mono wrap' }, id, copy(id, 'the id'))],
        ['Addresses', addrs.map((addr) => h('div', { class: 'mono' }, addr))],
        ['Reachability', member.reachability ?? (state !== 'left' && 'unknown (older release)')],
        ['Site', member.site && h('span', { class: 'mono' }, member.site)],
        ['Relays', Boolean(relays?.length) && relays?.map((relay) => h('div', {}, node(relay)))],
        ['Version', member.version],
        ['Roles', rolesText(member) && shownRoles(member)],
        ['Tags', Object.keys(tags).length > 0 && shownTags(tags)],
        ['Certificate', certificate ? badge(certificate) : granted && remaining(granted.expires_ms)],
      ]), mayRevoke && mayAdmit(access) && h('p', {}, revokeButton(id, access, signal))),
      card('Connection', is_self ? h('p', {}, 'This is the node that serves this page.') : peer ? facts([
        ['Path', shownPath(member)],
        ['Not direct because', member.path_reason],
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
  followMembers((all) => {
    [member, isKnown] = [all.get(id), true];
    show();
  }, signal);
  rows('node', (all) => {
    access = all.get('node')?.access;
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
