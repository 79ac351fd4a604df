// The parts of the sites page that come from the membership: paths, roles and certificates.

import { followMembers } from '../lib/details.js';
import { draw, h } from '../lib/dom.js';
import { ago, count, duration, presence, remaining } from '../lib/format.js';
import { nameOf, node, nodeLabel } from '../lib/names.js';
import { to } from '../lib/route.js';
import { sitesOf } from '../lib/sites.js';
import { table } from '../lib/table.js';
import { badge, card, facts } from '../lib/ui.js';

/** @typedef {import('../lib/details.js').DetailedMember} Member */
/** @typedef {import('../types.d.ts').Peer} Peer */
/** @typedef {import('../types.d.ts').Context} Context */

/** Tags that describe a node's location, in order of preference. */
const LOCATION_TAGS = ['zone', 'region', 'site', 'rack'];

/** Maximum number of tag values offered as filters. */
const ZONES_MAX = 12;

/** Sort order of states. Members that need attention come first. */
const URGENCY = { suspect: 0, dead: 1, alive: 2, left: 3 };

/** @param {Record<string, string>} tags */
export const shownTags = (tags) => Object.entries(tags).map(([name, value]) => h('span', { class: 'tag' }, value ? `${name}=${value}` : name));

/** @param {Record<string, string>} tags */
export const textOf = (tags) => Object.entries(tags).map(([name, value]) => `${name}=${value}`).join(' ');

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
  { title: 'Site', by: ({ id, name, label }) => `${label ?? name ?? '~'} ${name ?? ''} ${id}`, width: '11rem', show: ({ id, is_self }) => [nodeLabel(id), is_self && h('small', {}, ' this node')] },
  { title: 'State', by: ({ state, certificate }) => `${URGENCY[state]} ${presence(state)} ${certificate ?? ''}`, width: '7.5rem', show: (member) => shownProblem(member) ?? badge(presence(member.state)) },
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
export function openConnections(root, { signal, params, heading }) {
  const siteKey = params.get('site');
  const summary = h('div', { class: 'summary' });
  const members = table({
    label: 'Connections',
    key: (/** @type {Member} */ member) => member.id,
    href: (member) => to('sites', [member.id]),
    filter: 'Filter by name, id, state, path, role, tag',
    sort: [1, 'ascending'],
    columns: COLUMNS,
    empty: siteKey ? 'This site has no members.' : 'No members are known yet.',
    tools: summary,
  });
  root.append(members.element);
  followMembers((all) => {
    const site = siteKey ? sitesOf([...all.values()]).get(siteKey) : undefined;
    if (siteKey) heading(h('a', { href: to('sites') }, 'Sites'), ' › ', site?.label ?? siteKey);
    const shown = siteKey ? /** @type {Member[]} */ (site?.members ?? []) : [...all.values()];
    members.update(shown);
    draw(summary, zones(shown, members));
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
 * Returns the facts that only the membership has about a site.
 * @param {Member} member
 * @returns {[string, import('../lib/dom.js').Child][]}
 */
export function memberFacts(member) {
  const { addrs, state, certificate, granted, relays } = member;
  return [
    ['Addresses', addrs.map((addr) => h('div', { class: 'mono' }, addr))],
    ['Reachability', member.reachability ?? (state !== 'left' && 'unknown (older release)')],
    ['External address', member.site && h('span', { class: 'mono' }, member.site)],
    ['Relays', Boolean(relays?.length) && relays?.map((relay) => h('div', {}, node(relay)))],
    ['Roles', rolesText(member) && shownRoles(member)],
    ['Certificate', certificate ? certificate !== 'revoked' && badge(certificate) : granted && remaining(granted.expires_ms)],
  ];
}

/**
 * @param {Member} member
 * @param {Peer} [peer]
 */
export const connectionCard = (member, peer) =>
  card('Connection', member.is_self ? h('p', {}, 'This is the node that serves this page.') : peer ? facts([
    ['Path', shownPath(member)],
    ['Not direct because', member.path_reason],
    ['Round trip', duration(peer.rtt_us / 1000)],
    ['Remote address', h('span', { class: 'mono' }, peer.remote)],
    ['Opened by', peer.direction === 'out' ? 'this node' : 'the peer'],
    ['Sent', count(peer.frames_sent, 'frame')],
    ['Received', count(peer.frames_received, 'frame')],
    ['Software', peer.agent],
  ]) : h('p', {}, member.state === 'alive'
    ? 'Not connected. This is normal in a large mesh, where nodes connect on demand.'
    : 'Not connected.'));
