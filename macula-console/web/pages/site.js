// The page of one site: its problems first, then its clients and values, and its technical details last.

import { mayAdmit, revokeButton } from '../lib/admission.js';
import { get } from '../lib/api.js';
import { keepBoard, replaceButton } from '../lib/boards.js';
import { followMembers } from '../lib/details.js';
import { draw, h } from '../lib/dom.js';
import { isLocalOperator, isPresent, lastSeen, siteName } from '../lib/fleet.js';
import { ago, bytes, duration, id as short, nodeNow, presence } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { nameOf } from '../lib/names.js';
import { finding, problemsOf } from '../lib/problems.js';
import { to } from '../lib/route.js';
import { session } from '../lib/session.js';
import { showSite } from '../lib/switcher.js';
import { badge, button, card, copy, empty, facts, failure, toast } from '../lib/ui.js';
import { isNotable, latest } from './events.js';
import { connectionCard, memberFacts, shownTags, textOf } from './members.js';
import { answersOf, askSite } from './site/answers.js';
import { backlogCard, servicesCard, settingsCard } from './site/cards.js';
import { devicesCard } from './site/devices.js';
import { retireButton } from './site/retire.js';
import { valuesCard } from './site/values.js';

/** @typedef {import('../types.d.ts').Access} Access */
/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {import('../lib/details.js').DetailedMember} Member */
/** @typedef {import('./site/answers.js').Answers} Answers */

/**
 * @typedef {object} Known
 * @property {Site} [site]
 * @property {string} [handle] the site's name in commands, which is the start of its id unless the name is unique
 * @property {Member} [member]
 * @property {import('../types.d.ts').Peer} [peer]
 * @property {Access} [access]
 * @property {import('../types.d.ts').NodeEvent[]} [events]
 * @property {import('../types.d.ts').SiteSettings} [assigned]
 */

/** Maximum number of events shown. */
const EVENTS_MAX = 8;

/** Time without a message after which the page points it out. */
const QUIET_MS = 3_600_000;

/**
 * @param {HTMLElement} root
 * @param {import('../types.d.ts').Context} context
 * @param {string} id
 */
export function openSite(root, { signal, heading, actions }, id) {
  /** @type {Known} */
  const known = {};
  const answers = answersOf(id);
  const top = h('div', { class: 'notices' });
  const middle = h('div', { class: 'stack' });
  const bottom = h('div', { class: 'stack' });
  const devices = devicesCard(id, signal);
  let name = nameOf(id);
  /** The state of the site when it was last asked. A change makes the page ask again. */
  let askedIn = '';
  /** @type {string | null | undefined} */
  let shownScope;
  let requests = 0;
  root.append(top, middle, bottom);

  async function refresh(/** @type {Site} */ site) {
    if (site.settings && site.scope && isLocalOperator()) {
      get(`/v1/fleet/sites/${encodeURIComponent(site.scope)}`, {}, signal).then((assigned) => show({ assigned }), (error) => signal.aborted || toast(error.message));
    }
    if (!isPresent(site)) return;
    requests += 1;
    show();
    await askSite(site, site.is_self || (isLocalOperator() && Boolean(known.access?.closed)), show, signal);
    requests -= 1;
    show();
  }

  function show(/** @type {Known} */ news = {}) {
    const { site, member, peer, access, events, assigned, handle = id } = Object.assign(known, news);
    name = site ? siteName(site) : member?.label ?? member?.name ?? name;
    heading(h('a', { href: to('sites') }, 'Sites'), ' › ', name);
    actions(site && isPresent(site) && [button(requests ? 'Asking …' : 'Refresh', () => requests || refresh(site)),
      !site.is_self && access?.closed && session.canSwitchSite && button('Open its console', () => showSite(id))]);
    draw(top, site ? findingsOf(site, answers, handle)
      : !member && 'site' in known && empty(`No site has the id ${id}.`, 'A site leaves the list when it is retired.'));
    middle.hidden = !site;
    draw(bottom,
      site && [h('div', { class: 'cards even' }, backlogCard(site, answers, handle), settingsCard(site, answers, assigned)), servicesCard(site, answers, assigned, handle)],
      events && events.length > 0 && card('Recent events', latest(events)),
      h('div', { class: 'cards', 'data-key': 'details' }, boardCard(id, known, signal), member && connectionCard(member, peer)));
    if (!site) return;
    if (!middle.firstChild || shownScope !== site.scope) middle.replaceChildren(devices.element, valuesCard(site, signal));
    shownScope = site.scope;
    devices.update(site, answers);
    const state = `${isPresent(site)} ${site.settings} ${site.failed_checks}`;
    if (!('access' in known) || state === askedIn) return;
    askedIn = state;
    void refresh(site);
  }

  rows('sites', (all, { isPartial }) => {
    const site = all.get(id);
    const isUnique = (/** @type {string} */ label) => /^\w/.test(label) && [...all.values()].every((other) => other === site || ![other.scope, other.name].includes(label));
    if (!isPartial) show({ site, handle: [site?.scope, site?.name].find((label) => label && isUnique(label)) ?? short(id) });
  }, signal);
  followMembers((all) => show({ member: all.get(id) }), signal);
  rows('node', (all) => show({ access: all.get('node')?.access }), signal);
  rows('peers', (all) => show({ peer: all.get(id) }), signal);
  rows('events', (all) => show({ events: [...all.values()].filter((event) => isNotable(event) && Object.values(event.fields).includes(id)).slice(-EVENTS_MAX) }), signal);
  show();
}

/** Explains why a site without a problem may still send nothing. @param {Site} site @param {Answers} answers */
function silenceOf(site, { devices, listeners, config, at_ms = nodeNow() }) {
  if (!site.scope || !devices) return undefined;
  if (listeners?.length === 0) return { text: 'It has no port for devices.', remedy: 'Set its `gateway.mqtt` to `0.0.0.0:1883`' };
  if (config?.get('scope.export')?.length === 0) return { text: 'It exports no topics, so its readings stay at the site.', remedy: 'List them in its `scope.export`' };
  const published = devices.reduce((last, { last_message_ms }) => Math.max(last, last_message_ms ?? 0), site.last_message_ms ?? 0);
  if (at_ms - published < QUIET_MS) return undefined;
  const remedy = 'Check the devices’ power, and their settings for the broker';
  if (!devices.some(({ client }) => client.from)) return { text: 'No client is connected.', remedy };
  if (devices.some(({ client, last_message_ms }) => client.received && !last_message_ms)) return undefined;
  return { text: published ? `Its clients have published nothing for ${duration(at_ms - published)}.` : 'Its clients are connected, but have published nothing.', remedy };
}

/** @param {Site} site @param {Answers} answers @param {string} handle */
function findingsOf(site, answers, handle) {
  const checks = isPresent(site) ? answers.checks : undefined;
  const error = isPresent(site) && answers.adminError;
  const problems = problemsOf(site, checks, handle);
  const silence = !problems.length && silenceOf(site, answers);
  const isHealthKnown = !error && Boolean(checks ?? site.health);
  const cancel = () => keepBoard(site.scope ?? '').then(() => toast('Replacement cancelled'), (refusal) => toast(refusal.message));
  return [
    problems.map(finding),
    !problems.length && finding(isHealthKnown ? { tone: 'ok', text: 'Online and healthy.' } : { tone: 'none', text: 'Listed as online. Its current health is unknown.' }),
    silence && finding({ tone: 'none', ...silence }),
    Boolean(error) && failure(error),
    site.is_being_replaced && finding({ tone: 'none', text: ['This board is being replaced. ', session.isOperator && button('Keep this board', cancel, { class: 'compact' })],
      remedy: 'It is retired once a new board with its name has taken over. Keeping it also withdraws the unused tickets for this site' }),
  ];
}

/** @param {string} id @param {Known} known @param {AbortSignal} signal */
function boardCard(id, { site, member, access }, signal) {
  const either = site ?? member;
  if (!either) return null;
  const state = member?.certificate === 'revoked' ? 'revoked' : presence(either.state);
  return card('Board', facts([
    ['State', [badge(state), member && state === 'alive' && [' for ', ago(member.since_ms)]]],
    ['Last seen', site && state !== 'alive' && lastSeen(site)],
    ['Last answer', site?.reported_ms && [ago(site.reported_ms, ' ago'), `, ${site.health}`]],
    ['Scope', site?.scope],
    ['Version', either.version],
    ['Free disk', typeof site?.disk_free_bytes === 'number' && bytes(site.disk_free_bytes)],
    ['Free memory', typeof site?.memory_free_bytes === 'number' && bytes(site.memory_free_bytes)],
    ['Failing plugins', site && site.failing_plugins.length > 0 && site.failing_plugins.map((plugin) => h('div', {}, h('a', { href: to('plugins', [plugin]) }, plugin)))],
    ['Tags', textOf(either.tags ?? {}) && shownTags(either.tags ?? {})],
    ['Id', h('span', { class: 'mono wrap' }, id, copy(id, 'the id'))],
    ['Address', !member && site?.address && h('span', { class: 'mono' }, site.address)],
    ...(member ? memberFacts(member) : []),
  ]), site && !site.is_self && mayAdmit(access) && h('p', { class: 'summary' },
    site.scope && access.holds_key && isLocalOperator() && replaceButton(site, signal), state !== 'revoked' && revokeButton(id, access, signal), retireButton(site, access, signal)));
}
