// Overview page: the state of all sites, this node's health, the map and recent events.

import { inviteButton, mayAdmit } from '../lib/admission.js';
import { draw, h } from '../lib/dom.js';
import { ago, bytes, compact, count, duration, id as short, number } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { map } from '../lib/map.js';
import { node as nodeLink } from '../lib/names.js';
import { to } from '../lib/route.js';
import { isPlaced } from '../lib/sites.js';
import { badge, card, copy, facts, prose } from '../lib/ui.js';
import { latest } from './events.js';
import { CHARTS, charts } from './metrics.js';
import { ask, clientsOf, lastSeen } from './sites.js';

/** @typedef {import('../types.d.ts').Status} Status */
/** @typedef {import('../types.d.ts').Member} Member */
/** @typedef {import('../types.d.ts').FleetSite} Site */

/** Maximum number of sites listed. The sites page shows all of them. */
const ATTENTION_MAX = 8;

const EVENTS_MAX = 8;

/** Number of events to fetch. Most are debug events, such as lookups, and are filtered out. */
const EVENTS_READ = 200;

/** Titles of the charts reused from the metrics page. */
const SHOWN = ['Messages', 'Calls', 'Traffic'];

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'overview',
  title: 'Overview',
  open(root, { signal }) {
    const [health, fleet, node, events] = [h('div', { class: 'notices' }), h('div', { class: 'stack' }), h('div'), h('div')];
    root.append(health, fleet, meshCard(signal), charts(CHARTS.filter(([title]) => SHOWN.includes(title)), 'short', signal), h('div', { class: 'cards' }, events, node));
    rows('health', (all) => draw(health, [...all.values()].filter(({ status }) => status !== 'ok').map(notice)), signal);
    rows('sites', (all) => {
      const sites = [...all.values()].filter(({ state }) => state !== 'revoked');
      draw(fleet, h('div', { class: 'figures' }, figuresOf(sites)), sites.length > 1 && h('p', { class: 'about' }, coverageOf(sites)), attentionCard(sites));
    }, signal);
    let isFirst = true;
    rows('node', (all) => {
      const status = all.get('node');
      if (!status) return;
      // A node behind a NAT would have to connect to every site. Missing answers are shown with the figures.
      if (isFirst && status.reachability !== 'private') ask(signal).catch(() => {});
      isFirst = false;
      draw(node, nodeCard(status));
    }, signal);
    rows(`events ${EVENTS_READ}`, (all) => draw(events, eventsCard([...all.values()].filter(matters).slice(-EVENTS_MAX))), signal);
  },
};

/** Renders a health problem and its suggested fix. @param {import('../types.d.ts').HealthCheck} check */
const notice = ({ name, status, message, mend }) => h('div', { class: 'notice', 'data-key': name, 'data-tone': status },
  badge(status, name.replaceAll('_', ' ')), h('div', {}, h('p', {}, prose(message)), mend && h('p', { class: 'about' }, prose(mend))));

/** @param {import('../types.d.ts').NodeEvent} event */
const matters = ({ level, layer }) => level !== 'debug' || layer === 'membership';

/** @param {import('../types.d.ts').NodeEvent[]} events */
const eventsCard = (events) => card(h('a', { href: to('events') }, 'Latest events'),
  events.length ? latest(events) : h('p', { class: 'about' }, 'No events yet.'));

/** @param {Site[]} sites */
function figuresOf(sites) {
  const sum = (/** @type {(site: Site) => number} */ amount) => sites.reduce((total, site) => total + amount(site), 0);
  const figure = (/** @type {string} */ value, /** @type {string} */ name, /** @type {string} */ page) =>
    h('a', { class: 'figure', href: to(page) }, h('strong', {}, value), h('span', {}, name));
  const amount = (/** @type {number} */ value, /** @type {string} */ noun, /** @type {string} */ state, /** @type {string} */ page) =>
    figure(compact(value), `${noun}${value === 1 ? '' : 's'} ${state}`, page);
  return [
    figure(`${number(sum(({ state }) => Number(state === 'alive')))} of ${number(sites.length)}`, 'sites online', 'sites'),
    amount(sum(clientsOf), 'client', 'connected', 'clients'),
    amount(sum(({ outbox }) => outbox?.messages ?? 0), 'message', 'waiting in outboxes', 'sites'),
    amount(sum(({ lost_messages }) => lost_messages ?? 0), 'message', 'reported lost', 'sites'),
  ];
}

/** Says how current the figures are. @param {Site[]} sites */
function coverageOf(sites) {
  const others = sites.filter(({ is_self, state }) => !is_self && state === 'alive');
  const times = others.flatMap(({ reported_ms }) => reported_ms ?? []);
  return [
    times.length > 0 && ['The oldest answer of a live site is ', ago(Math.min(...times)), ' old. '],
    times.length < others.length && [h('a', { href: to('sites') }, count(others.length - times.length, 'live site')), ' without an answer.'],
  ];
}

/** Lists the sites that have lost messages, are absent or are not healthy, in that order. @param {Site[]} sites */
function attentionCard(sites) {
  const urgency = (/** @type {Site} */ { lost_messages, state, failed_checks, is_self }) =>
    [Boolean(lost_messages), state !== 'alive', !is_self && failed_checks.length > 0].indexOf(true);
  const listed = sites.filter((site) => urgency(site) >= 0).sort((a, b) => urgency(a) - urgency(b) || b.backlog.messages - a.backlog.messages);
  const item = (/** @type {Site} */ site) => h('li', { 'data-key': site.id },
    h('a', { href: to('sites', [site.id]) }, site.name ?? short(site.id)),
    h('span', {}, badge(site.state === 'alive' ? site.health ?? site.state : site.state)),
    h('span', { class: 'about' }, site.state === 'alive' ? ['checks: ', site.failed_checks.join(', ')] : ['last seen ', lastSeen(site)],
      site.backlog.messages > 0 && `; ${count(site.backlog.messages, 'message')} waiting for it`,
      Boolean(site.lost_messages) && `; ${count(site.lost_messages ?? 0, 'message')} lost`));
  return listed.length > 0 && card('Sites that need attention', h('ul', { class: 'attention' }, listed.slice(0, ATTENTION_MAX).map(item)),
    listed.length > ATTENTION_MAX && h('p', {}, h('a', { href: to('sites') }, `and ${number(listed.length - ATTENTION_MAX)} more`)));
}

/** Renders the map, and keeps it up to date until `signal` is aborted. @param {AbortSignal} signal */
function meshCard(signal) {
  const picture = map(signal);
  const notes = h('div', { class: 'notes' });
  /** @type {Member[]} */
  let members = [];
  /** @type {import('../types.d.ts').Access | undefined} */
  let access;
  const drawNotes = () => {
    if (members.length !== 1) return draw(notes);
    if (!access?.closed) return draw(notes, joinHint(members[0]));
    draw(notes, h('p', {}, 'This node is the only member. Another node needs a ticket to join.'), mayAdmit(access) && h('p', {}, inviteButton(access, signal)));
  };
  rows('members', (all) => {
    members = [...all.values()].filter(isPlaced);
    picture.update(members);
    drawNotes();
  }, signal);
  rows('node', (all) => {
    access = all.get('node')?.access;
    drawNotes();
  }, signal);
  return card('Mesh', picture.element, notes);
}

/** Explains how to add a second node. @param {Member} member the only member */
const joinHint = ({ addrs }) => [
  h('p', {}, 'This node is the only member. To add another, run:'),
  h('p', { class: 'command' }, h('code', {}, joinCommand(addrs[0])), copy(joinCommand(addrs[0]), 'the command')),
  h('p', { class: 'about' }, 'The new node appears here once it has started.'),
];

/** @param {string} addr */
const joinCommand = (addr) => `macula_ctl start --name b --join ${addr}`;

/** @param {Status} status */
function nodeCard(status) {
  const mono = (/** @type {string[]} */ texts) => texts.map((text) => h('div', { class: 'mono' }, text));
  const broken = status.tasks.filter(({ state }) => state !== 'running');
  const { access, usage } = status;
  return card('This node', facts([
    ['Id', h('span', { class: 'mono wrap' }, status.id, copy(status.id, 'the id'))],
    ['Listens on', mono(status.listen)],
    ['Advertised addresses', String(status.advertise) !== String(status.listen) && mono(status.advertise)],
    ['Reachability', status.reachability],
    ['Seen by peers as', Boolean(status.observed?.length) && mono(status.observed ?? [])],
    ['Relays', Boolean(status.relays?.length) && status.relays?.map((id) => h('div', {}, nodeLink(id)))],
    ['Relay for', Boolean(status.reservations) && count(status.reservations ?? 0, 'node')],
    ['Realms', mono(status.realms)],
    ['Admits', access && (access.closed ? `nodes with a certificate from ${access.name ? `“${access.name}”` : 'its authority'}` : 'any node')],
    ['Uptime', [ago(status.started_ms), `, version ${status.version}, process ${status.pid}`]],
    ['Traffic', usage && perDay(usage.traffic, `${bytes(usage.internet)} on the internet, measured over ${duration(usage.period_s * 1000)}`)],
    ['Disk writes', usage && (Object.keys(usage.disk).length > 0 ? perDay(usage.disk) : 'not reported by this operating system')],
    ['Tasks', broken.length > 0 && broken.map(({ name, state, last_failure }) => h('div', {}, name, ' ', badge(state), ' ', last_failure ?? ''))],
  ]));
}

/** Renders bytes per day, with the largest purposes first. @param {Record<string, number>} byPurpose @param {string} [note] */
function perDay(byPurpose, note) {
  const parts = Object.entries(byPurpose).filter(([, size]) => size > 0).sort(([, one], [, other]) => other - one);
  const total = parts.reduce((sum, [, size]) => sum + size, 0);
  return [h('div', {}, `${bytes(total)} a day`, note && ` (${note})`), h('div', { class: 'about' }, parts.map(([purpose, size]) => `${purpose} ${bytes(size)}`).join(', '))];
}
