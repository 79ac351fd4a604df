// Sites page: every enrolled node until it is retired.
//
// The live view causes no traffic in the mesh. Sites are asked only when the list or the overview is opened, or on request.

import { inviteButton, mayAdmit } from '../lib/admission.js';
import { addSiteButton } from '../lib/boards.js';
import { draw, h } from '../lib/dom.js';
import { answerError, ask, clientsOf, isPresent, lastSeen, siteName, withoutServers } from '../lib/fleet.js';
import { bytes, compact, id as short, number, presence } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { knownNodes, nameOf } from '../lib/names.js';
import { problemsOf } from '../lib/problems.js';
import { to } from '../lib/route.js';
import { table } from '../lib/table.js';
import { tabs } from '../lib/tabs.js';
import { badge, button, failure } from '../lib/ui.js';
import { openConnections, shownTags, textOf } from './members.js';
import { meshCard } from './mesh-map.js';
import { openSite } from './site.js';
import { settingsBadge } from './site/cards.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').FleetSite} Site */

/** Badge colour of each state, with the most urgent first. @type {Map<Site['state'], string>} */
const STATES = new Map([['missing', 'failed'], ['suspect', 'warning'], ['revoked', 'failed'], ['left', 'none'], ['alive', 'ok']]);

/** Sort order of health. Sites that need attention come first. */
const HEALTH = ['unhealthy', 'degraded', undefined, 'healthy'];

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'sites',
  title: 'Sites',
  search: (text) => [...knownNodes()]
    .filter(([id, { name, label }]) => id.startsWith(text.toLowerCase()) || [label, name].some((it) => it?.toLowerCase().includes(text.toLowerCase())))
    .slice(0, 8)
    .map(([id, { state }]) => ({ title: nameOf(id), hint: state === 'alive' ? short(id) : presence(state), href: to('sites', [id]), icon: 'members' })),
  open(root, context) {
    if (context.path[0]) return openSite(root, context, context.path[0]);
    const { params, signal, actions } = context;
    rows('node', (all) => {
      const access = all.get('node')?.access;
      actions(mayAdmit(access) && inviteButton(access, signal), addSiteButton(access, signal));
    }, signal);
    root.append(tabs('sites', context, [['status', 'Status'], ['connections', 'Connections'], ['map', 'Map']]));
    if (params.get('show') === 'map') return root.append(meshCard(signal));
    (params.get('show') === 'connections' ? openConnections : openAll)(root, context);
  },
};

/** @param {Site} site */
const stateBadge = ({ state }) => badge(STATES.get(state) ?? 'none', state);

/** @param {Site} site */
const healthRank = ({ health }) => HEALTH.indexOf(health ?? undefined);

/** Renders a site's health, in grey if the answer is from before its absence. @param {Site} site */
function shownHealth(site) {
  const error = isPresent(site) && answerError(site);
  if (error) return h('span', { title: error }, badge('none', 'no answer'));
  if (!site.health) return null;
  if (site.health === 'healthy' && problemsOf(site).some(({ label }) => label === 'quiet')) return badge('warning', 'quiet');
  return h('span', { title: site.failed_checks.join(', ') }, isPresent(site) ? badge(site.health) : badge('none', `was ${site.health}`));
}

/** @param {Site} site */
const pathOf = ({ path, via }) => (via ? `via ${nameOf(via)}` : path);

/** @param {number | null} [size] */
const shownSize = (size) => (typeof size === 'number' ? bytes(size) : null);

/** Renders the messages that wait on this node for the site, and on the site for others. @param {Site} site */
function backlogCell({ backlog, outbox }) {
  const text = [backlog.messages && `${compact(backlog.messages)} here`, outbox?.messages && `${compact(outbox.messages)} there`].filter(Boolean).join(', ');
  return h('span', { title: text }, text);
}

/** @type {import('../lib/table.js').Column<Site>[]} */
const COLUMNS = [
  { title: 'Site', by: ({ id, name, scope }) => `${scope ?? name ?? '~'} ${name ?? ''} ${id}`,
    show: ({ id, name, scope }) => [scope ?? name, scope && name && name !== scope && ` (${name})`, ' ', h('small', { class: 'mono' }, short(id))] },
  { title: 'State', width: '6.25rem', by: (site) => `${[...STATES.keys()].indexOf(site.state)}${problemsOf(site).length ? 'a' : 'b'}${healthRank(site)} ${site.state} ${siteName(site)}`, show: stateBadge },
  { title: 'Last seen', kind: 'number', wide: true, width: '10.25rem', by: ({ last_seen_ms, state }) => (state === 'alive' ? -Number.MAX_SAFE_INTEGER : -(last_seen_ms ?? 0)), show: lastSeen },
  { title: 'Health', width: '9.25rem', by: (site) => `${healthRank(site)} ${site.health ?? ''} ${site.failed_checks.join(' ')}`, show: shownHealth },
  { title: 'Backlog', kind: 'number', wide: 'wider', width: '8.5rem', by: ({ backlog, outbox }) => backlog.messages + (outbox?.messages ?? 0), show: backlogCell },
  { title: 'Clients', kind: 'number', wide: true, width: '5.5rem', by: (site) => clientsOf(site), show: (site) => clientsOf(site) || null },
  { title: 'Settings', wide: 'wider', width: '10.5rem', by: ({ settings }) => settings?.replace('_', ' ') ?? '', show: settingsBadge },
  { title: 'Free disk', kind: 'number', wide: 'widest', width: '7.5rem', by: ({ disk_free_bytes }) => disk_free_bytes ?? -1, show: ({ disk_free_bytes }) => shownSize(disk_free_bytes) },
  { title: 'Version', wide: 'widest', width: '5.5rem', by: ({ version }) => version ?? '', show: ({ version }) => version },
  { title: 'Path', wide: 'wider', width: '6.5rem', by: (site) => pathOf(site) ?? '~', show: pathOf },
  { title: 'Tags', wide: 'widest', by: ({ tags }) => textOf(tags ?? {}), show: ({ tags }) => shownTags(tags ?? {}) },
];

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openAll(root, { signal }) {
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
    tools: [refreshButton, summary],
  });
  root.append(notice, sites.element);
  rows('sites', (found) => {
    all = [...found.values()];
    sites.update(all);
    const amounts = [...STATES.keys()].map((state) => ({ state, amount: withoutServers(all).filter((site) => site.state === state).length }));
    draw(summary, amounts.filter(({ amount }) => amount > 0).map(({ state, amount }) => `${number(amount)} ${state}`).join(', '));
  }, signal);
  refresh();
}
