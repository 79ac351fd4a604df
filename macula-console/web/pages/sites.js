// Sites page: every enrolled node until it is retired, and the details of one site.
//
// The live view causes no traffic in the mesh. Sites are asked only when the list or the overview is opened, or on request.

import { inviteButton, mayAdmit, missingKey, revokeButton } from '../lib/admission.js';
import { get, post } from '../lib/api.js';
import { followMembers } from '../lib/details.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { ago, bytes, compact, count, id as short, number, presence } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { knownNodes, nameOf } from '../lib/names.js';
import { to } from '../lib/route.js';
import { session } from '../lib/session.js';
import { showSite } from '../lib/switcher.js';
import { table } from '../lib/table.js';
import { tabs } from '../lib/tabs.js';
import { badge, button, card, copy, empty, facts, failure, prose } from '../lib/ui.js';
import { latest } from './events.js';
import { connectionCard, memberFacts, openConnections, shownTags, textOf } from './members.js';

/** @typedef {import('../types.d.ts').Access} Access */
/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {import('../lib/details.js').DetailedMember} Member */
/** @typedef {import('../types.d.ts').NodeEvent} NodeEvent */
/** @typedef {import('../types.d.ts').Peer} Peer */

/** Maximum number of events shown for a site. */
const EVENTS_MAX = 20;

/** Badge colour of each state, with the most urgent first. @type {Map<Site['state'], string>} */
const STATES = new Map([['missing', 'failed'], ['suspect', 'warning'], ['revoked', 'failed'], ['left', 'none'], ['alive', 'ok']]);

/** Sort order of health. Sites that need attention come first. */
const HEALTH = ['unhealthy', 'degraded', undefined, 'healthy'];

/** The name of the durable subscription through which a gateway receives its clients' messages. */
const GATEWAY_SUBSCRIPTION = 'gateway-sessions';

/** The reason why a site did not answer the last refresh, by id. @type {Map<string, string>} */
let errors = new Map();

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'sites',
  title: 'Sites',
  search: (text) => [...knownNodes()]
    .filter(([id, { name }]) => id.startsWith(text.toLowerCase()) || name?.toLowerCase().includes(text.toLowerCase()))
    .slice(0, 8)
    .map(([id, { state }]) => ({ title: nameOf(id), hint: state === 'alive' ? short(id) : presence(state), href: to('sites', [id]), icon: 'members' })),
  open(root, context) {
    if (context.path[0]) return openOne(root, context, context.path[0]);
    const invite = h('div', { class: 'summary' });
    rows('node', (all) => {
      const access = all.get('node')?.access;
      draw(invite, mayAdmit(access) && inviteButton(access, context.signal));
    }, context.signal);
    root.append(tabs('sites', context, [['status', 'Status'], ['connections', 'Connections']]));
    (context.params.get('show') === 'connections' ? openConnections : openAll)(root, context, invite);
  },
};

/** Asks the live sites. Their answers arrive through the live view. @param {AbortSignal} signal */
export async function ask(signal) {
  /** @type {Site[]} */
  const sites = await get('/v1/sites', {}, signal);
  errors = new Map(sites.flatMap(({ id, error }) => (error ? [[id, error]] : [])));
}

/** @param {Site} site */
const isPresent = ({ state }) => state === 'alive' || state === 'suspect';

/** @param {Site} site */
const stateBadge = ({ state }) => badge(STATES.get(state) ?? 'none', state);

/** @param {Site} site */
const healthRank = ({ health }) => HEALTH.indexOf(health ?? undefined);

/** @param {Site} site */
export function lastSeen({ state, last_seen_ms, last_seen_is_approximate }) {
  if (state === 'alive') return 'now';
  if (!last_seen_ms) return 'unknown';
  return last_seen_is_approximate ? ['within ', ago(last_seen_ms)] : [ago(last_seen_ms), ' ago'];
}

/** Renders a site's health, in grey if the answer is from before its absence. @param {Site} site */
function shownHealth(site) {
  const error = isPresent(site) && errors.get(site.id);
  if (error) return h('span', { title: error }, badge('none', 'no answer'));
  if (!site.health) return null;
  return h('span', { title: site.failed_checks.join(', ') }, isPresent(site) ? badge(site.health) : badge('none', `was ${site.health}`));
}

/** @param {Site} site */
const pathOf = ({ path, via }) => (via ? `via ${nameOf(via)}` : path);

/** Returns the number of clients that are connected to a site, as far as this node can reach them. @param {Site} site */
export const clientsOf = (site) => (site.state === 'alive' ? site.clients ?? 0 : 0);

/** @param {number | null} [size] */
const shownSize = (size) => (typeof size === 'number' ? bytes(size) : null);

/** Renders the messages that wait on this node for the site, and on the site for others. @param {Site} site */
function backlogCell({ backlog, outbox }) {
  const text = [backlog.messages && `${compact(backlog.messages)} here`, outbox?.messages && `${compact(outbox.messages)} there`].filter(Boolean).join(', ');
  return h('span', { title: text }, text);
}

/** @type {import('../lib/table.js').Column<Site>[]} */
const COLUMNS = [
  { title: 'Site', by: ({ id, name }) => `${name ?? '~'} ${id}`,
    show: ({ id, name }) => [name, ' ', h('small', { class: 'mono' }, short(id))] },
  { title: 'State', width: '6.25rem', by: (site) => `${[...STATES.keys()].indexOf(site.state)}${healthRank(site)} ${site.state}`, show: stateBadge },
  { title: 'Last seen', kind: 'number', wide: true, width: '10.25rem', by: ({ last_seen_ms, state }) => (state === 'alive' ? -Number.MAX_SAFE_INTEGER : -(last_seen_ms ?? 0)), show: lastSeen },
  { title: 'Health', width: '9.25rem', by: (site) => `${healthRank(site)} ${site.health ?? ''} ${site.failed_checks.join(' ')}`, show: shownHealth },
  { title: 'Backlog', kind: 'number', wide: 'wider', width: '8.5rem', by: ({ backlog, outbox }) => backlog.messages + (outbox?.messages ?? 0), show: backlogCell },
  { title: 'Clients', kind: 'number', wide: true, width: '5.5rem', by: (site) => clientsOf(site), show: (site) => clientsOf(site) || null },
  { title: 'Free disk', kind: 'number', wide: 'wider', width: '7.5rem', by: ({ disk_free_bytes }) => disk_free_bytes ?? -1, show: ({ disk_free_bytes }) => shownSize(disk_free_bytes) },
  { title: 'Version', wide: 'widest', width: '5.5rem', by: ({ version }) => version ?? '', show: ({ version }) => version },
  { title: 'Path', wide: 'wider', width: '6.5rem', by: (site) => pathOf(site) ?? '~', show: pathOf },
  { title: 'Tags', wide: 'widest', by: ({ tags }) => textOf(tags ?? {}), show: ({ tags }) => shownTags(tags ?? {}) },
];

/**
 * @param {HTMLElement} root
 * @param {Context} context
 * @param {HTMLElement} invite
 */
function openAll(root, { signal }, invite) {
  const summary = h('div', { class: 'summary' });
  const notice = h('div', {});
  /** @type {Site[]} */
  let all = [];
  const refresh = async () => {
    refreshButton.setAttribute('aria-busy', 'true');
    draw(notice, await ask(signal).then(() => null, (error) => !signal.aborted && failure(error)));
    refreshButton.removeAttribute('aria-busy');
    // The table redraws only rows that it has not seen.
    sites.update(all.map((site) => ({ ...site })));
  };
  const refreshButton = button('Refresh', refresh, { title: 'Ask the live sites for their health, backlog and plugins' });
  const sites = table({
    label: 'Sites',
    key: (/** @type {Site} */ site) => site.id,
    href: (site) => to('sites', [site.id]),
    filter: 'Filter by name, id, state, health, tag',
    sort: [1, 'ascending'],
    columns: COLUMNS,
    empty: 'No sites are known yet.',
    tools: [refreshButton, invite, summary],
  });
  root.append(notice, sites.element);
  rows('sites', (found) => {
    all = [...found.values()];
    sites.update(all);
    const amounts = [...STATES.keys()].map((state) => ({ state, amount: all.filter((site) => site.state === state).length }));
    draw(summary, amounts.filter(({ amount }) => amount > 0).map(({ state, amount }) => `${number(amount)} ${state}`).join(', '));
  }, signal);
  refresh();
}

/** @param {{messages: number, bytes: number}} backlog */
const shownBacklog = ({ messages, bytes: size }) => (messages > 0 ? `${count(messages, 'message')}, ${bytes(size)}` : 'none');

/**
 * @param {HTMLElement} root
 * @param {Context} context
 * @param {string} id
 */
function openOne(root, { signal, heading }, id) {
  /** @type {{site?: Site, member?: Member, peer?: Peer, access?: Access, events?: NodeEvent[]}} */
  const known = {};
  let name = nameOf(id);
  const show = (/** @type {typeof known} */ news) => {
    const { site, member, peer, access, events } = Object.assign(known, news);
    name = site?.name ?? member?.name ?? name;
    heading(h('a', { href: to('sites') }, 'Sites'), ' › ', name);
    const either = site ?? member;
    if (!either) return draw(root, 'site' in known && empty(`No site has the id ${id}.`, 'A site leaves the list when it is retired.'));
    const state = member?.certificate === 'revoked' ? 'revoked' : presence(either.state);
    draw(root, h('div', { class: 'cards' },
      card('Site', facts([
        ['State', [badge(state), member && state === 'alive' && [' for ', ago(member.since_ms)]]],
        ['Last seen', site && state !== 'alive' && lastSeen(site)],
        ['Id', h('span', { class: 'mono wrap' }, id, copy(id, 'the id'))],
        ['Version', either.version],
        ['Tags', textOf(either.tags ?? {}) && shownTags(either.tags ?? {})],
        ['Backlog here', site && !site.is_self && shownBacklog(site.backlog)],
        ['Address', !member && site?.address && h('span', { class: 'mono' }, site.address)],
        ...(member ? memberFacts(member) : []),
      ]), site && !site.is_self && h('p', {},
        isPresent(site) && access?.closed && session.canSwitchSite && [button('Open its console', () => showSite(id)), ' '],
        mayAdmit(access) && [state !== 'revoked' && [revokeButton(id, access, signal), ' '], retireButton(site, access, signal)])),
      site && answerCard(site),
      member && connectionCard(member, peer)),
    events && events.length > 0 && card('Recent events', latest(events)));
  };
  rows('sites', (all) => show({ site: all.get(id) }), signal);
  followMembers((all) => show({ member: all.get(id) }), signal);
  rows('node', (all) => show({ access: all.get('node')?.access }), signal);
  rows('peers', (all) => show({ peer: all.get(id) }), signal);
  rows('events', (all) => show({ events: [...all.values()].filter(({ fields }) => Object.values(fields).includes(id)).slice(-EVENTS_MAX) }), signal);
  show({});
}

/** @param {Site} site */
function answerCard(site) {
  const error = isPresent(site) && errors.get(site.id);
  return card('Last answer', error && h('p', {}, 'No current status: ', prose(error), '.'), site.health ? facts([
    ['Age', site.reported_ms && ago(site.reported_ms)],
    ['Health', badge(site.health)],
    ['Failed checks', site.failed_checks.join(', ')],
    ['Clients', number(site.clients ?? 0)],
    ['Backlog there', site.outbox && shownBacklog(site.outbox)],
    ['Lost', site.lost_messages ? count(site.lost_messages, 'message') : 'none'],
    ['Free disk', shownSize(site.disk_free_bytes)],
    ['Free memory', shownSize(site.memory_free_bytes)],
    ['Failing plugins', site.failing_plugins.length > 0 && site.failing_plugins.map((plugin) => h('div', {}, h('a', { href: to('plugins', [plugin]) }, plugin)))],
  ]) : !error && h('p', {}, 'This node has no answer from the site.'));
}

/**
 * Renders the button that retires a site after confirmation.
 * @param {Site} site
 * @param {Access} access
 * @param {AbortSignal} signal closes the dialog
 */
const retireButton = (site, access, signal) => button('Retire …', () => {
  const name = site.name ?? short(site.id);
  const warning = (/** @type {string} */ text) => h('p', { class: 'notice', 'data-tone': 'warning' }, h('span', {}, prose(text)));
  const consequences = [
    h('p', {}, 'This revokes the site’s certificate, ends its MQTT sessions, and deletes its durable subscriptions with their backlogs on all nodes.'),
    // Names are self-assigned and need not be unique.
    facts([['Id', h('span', { class: 'mono wrap' }, site.id)], ['Last seen', lastSeen(site)], ['Backlog here', shownBacklog(site.backlog)]]),
    isPresent(site) && warning('This site is alive, and will be disconnected.'),
    access.holders.includes(site.id) && warning('This site holds the authority’s key. If it may be in other hands, also run `macula_ctl cert rotate --at-once`.'),
  ];
  const content = h('div', { class: 'stack' });
  draw(content, missingKey(access) ?? form('Retire', consequences, async () => {
    content.replaceChildren(...outcomeOf(await post(`/v1/sites/${site.id}/retire`, { force: isPresent(site) })));
    dialog.querySelector('h2')?.replaceChildren(`${name} is retired`);
    content.querySelector('a')?.focus();
    return null;
  }));
  const dialog = openDialog(`Retire ${name}?`, content, signal);
}, { class: 'danger' });

/** @param {import('../types.d.ts').SiteRetired} retired */
function outcomeOf({ subscriptions, sessions, session_messages, everywhere }) {
  return [
    h('p', {}, subscriptions.length + sessions > 0 ? 'This node has discarded:' : 'This node held no subscriptions or sessions for it.'),
    facts([
      ...subscriptions.map((it) => /** @type {[string, string]} */ ([it.name === GATEWAY_SUBSCRIPTION ? 'For MQTT clients' : it.name, count(it.messages, 'message')])),
      ['MQTT sessions', sessions > 0 && `${number(sessions)}, with ${count(session_messages, 'message')}`],
    ]),
    h('p', {}, everywhere ? 'The other nodes follow, and those that are offline do so when they return.'
      : prose('The other nodes keep their backlogs, because the policy does not give this node `admin = "operator"`.')),
    h('p', {}, h('a', { href: to('sites') }, 'Back to the sites')),
  ];
}
