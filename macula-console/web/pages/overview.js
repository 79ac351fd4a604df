// Overview page: health, key figures, the map and recent events.

import { inviteButton, mayAdmit } from '../lib/admission.js';
import { draw, h } from '../lib/dom.js';
import { ago, bytes, compact, count, duration, number } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { map } from '../lib/map.js';
import { node as nodeLink, nodeLabel } from '../lib/names.js';
import { to } from '../lib/route.js';
import { isPlaced } from '../lib/sites.js';
import { badge, card, copy, facts, prose } from '../lib/ui.js';
import { latest } from './events.js';
import { CHARTS, charts } from './metrics.js';

/** @typedef {import('../types.d.ts').Status} Status */
/** @typedef {import('../types.d.ts').Member} Member */

/** Maximum number of unreachable members listed. The members page shows all of them. */
const LOST_MAX = 20;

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
    const [health, figures, node, events] = [h('div', { class: 'notices' }), h('div', { class: 'figures' }), h('div'), h('div')];
    root.append(health, figures, meshCard(signal), charts(CHARTS.filter(([title]) => SHOWN.includes(title)), 'short', signal), h('div', { class: 'cards' }, events, node));
    rows('health', (all) => draw(health, [...all.values()].filter(({ status }) => status !== 'ok').map(notice)), signal);
    rows('node', (all) => {
      const status = all.get('node');
      if (!status) return;
      draw(figures, figuresOf(status));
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

/** @param {Status} status */
function figuresOf(status) {
  const figure = (/** @type {string} */ name, /** @type {number | string} */ value, /** @type {string} */ page) =>
    h('a', { class: 'figure', href: to(page) }, h('strong', {}, typeof value === 'number' ? compact(value) : value), h('span', {}, name));
  return [
    figure(status.members === 1 ? 'member' : 'members', status.members, 'members'),
    figure(status.connections === 1 ? 'connection' : 'connections', status.connections, 'members'),
    figure(status.routing_contacts === 1 ? 'contact in the directory' : 'contacts in the directory', status.routing_contacts, 'directory'),
    figure(status.subscriptions === 1 ? 'local subscription' : 'local subscriptions', status.subscriptions, 'topics'),
    figure(status.registrations === 1 ? 'local procedure' : 'local procedures', status.registrations, 'procedures'),
  ];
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
    if (members.length !== 1) return draw(notes, lostMembers(members));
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

/** Lists the members that do not respond, since the map of a large mesh only counts them. @param {Member[]} members */
function lostMembers(members) {
  const lost = members.filter(({ state }) => state === 'suspect' || state === 'dead');
  const link = (/** @type {Member} */ { id }) => h('li', { 'data-key': id }, h('a', { href: to('members', [id]) }, nodeLabel(id)));
  return lost.length > 0 && [h('p', {}, 'Not responding:'), h('ul', { class: 'faces' }, lost.slice(0, LOST_MAX).map(link)),
    lost.length > LOST_MAX && h('p', {}, h('a', { href: to('members') }, `and ${number(lost.length - LOST_MAX)} others`))];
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
