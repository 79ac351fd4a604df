// Overview page: whether the fleet is fine, which sites need attention, and what has happened lately.

import { addDeviceButton } from '../lib/add-device.js';
import { addSiteButton, waitingBoards } from '../lib/boards.js';
import { draw, h } from '../lib/dom.js';
import { ask, clientsOf, isPresent, lastSeen, quietFor, siteName, withoutServers } from '../lib/fleet.js';
import { ago, compact, count, duration, number } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { sortable, sorted } from '../lib/order.js';
import { checkProblem, finding, problemsOf } from '../lib/problems.js';
import { to } from '../lib/route.js';
import { badge, card } from '../lib/ui.js';
import { latest, notable } from './events.js';
import { CHARTS, charts } from './metrics.js';

/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {import('../lib/problems.js').Problem} Problem */
/** @typedef {{site: Site, problems: Problem[]}} Assessed */

/** Maximum number of sites listed with their problems, and as tiles. The sites page shows all of them. */
const ATTENTION_MAX = 8;
const TILES_MAX = 12;

/** Time since its last message within which a site counts as publishing. */
const ACTIVE_MS = 300_000;

const EVENTS_MAX = 7;

/** Number of events to fetch. Most are debug events, such as lookups, and are filtered out. */
const EVENTS_READ = 200;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'overview',
  title: 'Overview',
  open(root, { signal, actions }) {
    const verdict = h('div', { class: 'notices' });
    const figures = h('div', { class: 'figures' });
    const boards = h('div', { class: 'optional' });
    const fleet = h('div', { class: 'stack' });
    const events = h('div');
    root.append(verdict, figures, boards, fleet, h('div', { class: 'cards' }, events, charts(CHARTS.filter(([title]) => title === 'Messages'), 'short', signal)));
    /** @type {Site[]} */
    let sites = [];
    /** @type {Assessed[]} */
    let assessed = [];
    /** @type {import('../types.d.ts').HealthCheck[]} */
    let checks = [];
    let waiting = 0;
    const drawVerdict = () => {
      const own = checks.filter(({ status }) => status !== 'ok').map(checkProblem);
      draw(verdict, sites.length > 0 && finding(verdictOf(assessed, waiting)), own.map((problem) => finding({ ...problem, text: ['This node: ', problem.text] })));
    };
    const show = () => {
      if (!sites.length) return;
      assessed = sites.map((site) => ({ site, problems: problemsOf(site) }));
      drawVerdict();
      draw(figures, figuresOf(sites));
      draw(fleet, attentionCard(assessed), tilesCard(assessed));
    };
    rows('health', (all) => {
      checks = [...all.values()];
      drawVerdict();
    }, signal);
    rows('sites', (all, { isPartial }) => {
      if (isPartial) return;
      sites = [...all.values()].filter(({ state }) => state !== 'revoked');
      show();
    }, signal);
    let isFirst = true;
    rows('node', (all) => {
      const status = all.get('node');
      if (!status) return;
      actions(addDeviceButton(signal), addSiteButton(status.access, signal));
      if (!isFirst) return;
      isFirst = false;
      // A node behind a NAT would have to connect to every site. The verdict counts the missing answers.
      if (status.reachability !== 'private') ask(signal).then(show, show);
      if (!status.access?.holds_key) return;
      boards.append(waitingBoards(signal, (amount) => {
        waiting = amount;
        drawVerdict();
      }));
    }, signal);
    rows(`events ${EVENTS_READ}`, (all) => draw(events, eventsCard(notable([...all.values()], EVENTS_MAX))), signal);
  },
};

/** @param {Assessed[]} assessed @param {number} boards the number of boards that wait for a decision */
function verdictOf(assessed, boards) {
  const troubled = assessed.filter(({ problems }) => problems.length > 0);
  const unknown = assessed.filter(({ site }) => !site.health && !site.is_server).length;
  const pending = assessed.filter(({ site }) => site.settings === 'pending').length;
  const remedy = [boards > 0 && `${count(boards, 'board waits', 'boards wait')} for your decision.`,
    pending > 0 && `${count(pending, 'site has', 'sites have')} yet to confirm new settings.`].filter(Boolean).join(' ');
  if (troubled.length > 0) {
    const tone = troubled.some(({ problems }) => problems.some((problem) => problem.tone === 'failed')) ? 'failed' : 'warning';
    const servers = troubled.filter(({ site }) => site.is_server).length;
    const subjects = [troubled.length > servers && count(troubled.length - servers, 'site'), servers > 0 && count(servers, 'server')].filter(Boolean);
    return { tone, remedy, text: `${subjects.join(' and ')} ${troubled.length === 1 ? 'needs' : 'need'} attention.` };
  }
  if (unknown > 0) return { tone: 'none', remedy, text: ['All sites are online. The health of ', h('a', { href: to('sites') }, count(unknown, 'site')), ' is not known yet.'] };
  return { tone: 'ok', remedy, text: 'Everything is fine.' };
}

/** @param {import('../types.d.ts').NodeEvent[]} events */
const eventsCard = (events) => card(h('a', { href: to('events') }, 'Latest events'),
  events.length ? latest(events) : h('p', { class: 'about' }, 'No recent events.'));

/** @param {Site[]} sites */
function figuresOf(sites) {
  const counted = withoutServers(sites);
  const sum = (/** @type {(site: Site) => number} */ amount) => sites.reduce((total, site) => total + amount(site), 0);
  const figure = (/** @type {string} */ value, /** @type {string} */ name, /** @type {string} */ page) =>
    h('a', { class: 'figure', href: to(page) }, h('strong', {}, value), h('span', {}, name));
  const amount = (/** @type {number} */ value, /** @type {string} */ noun, /** @type {string} */ state, /** @type {string} */ page) =>
    figure(compact(value), `${noun}${value === 1 ? '' : 's'} ${state}`, page);
  return [
    figure(`${number(counted.filter(({ state }) => state === 'alive').length)} of ${number(counted.length)}`, 'sites online', 'sites'),
    amount(sum(clientsOf), 'client', 'connected', 'clients'),
    amount(sum(({ outbox }) => outbox?.messages ?? 0), 'message', 'waiting', 'sites'),
    amount(sum(({ lost_messages }) => lost_messages ?? 0), 'message', 'reported lost', 'sites'),
  ];
}

/** Lists the sites that have lost messages, have failed or have warnings, in that order. @param {Assessed[]} assessed */
function attentionCard(assessed) {
  const urgency = (/** @type {Assessed} */ { site, problems }) => (site.lost_messages ? 0 : problems[0].tone === 'failed' ? 1 : 2);
  const listed = assessed.filter(({ problems }) => problems.length > 0).sort((a, b) => urgency(a) - urgency(b) || b.site.backlog.messages - a.site.backlog.messages);
  const item = (/** @type {Assessed} */ { site, problems: [{ tone, label, text }] }) => h('li', { 'data-key': site.id },
    h('a', { href: to('sites', [site.id]) }, siteName(site)), h('span', {}, badge(tone, label)),
    h('span', { class: 'about' }, text, site.backlog.messages > 0 && ` ${count(site.backlog.messages, 'message waits', 'messages wait')} for it.`));
  return listed.length > 0 && card('Sites that need attention', h('ul', { class: 'attention' }, listed.slice(0, ATTENTION_MAX).map(item)),
    listed.length > ATTENTION_MAX && h('p', {}, h('a', { href: to('sites') }, `and ${number(listed.length - ATTENTION_MAX)} more`)));
}

/** @param {Assessed} assessed */
function tile({ site, problems: [problem] }) {
  const quietMs = quietFor(site);
  const activity = site.is_self ? 'this node' : quietMs !== undefined && (quietMs < ACTIVE_MS ? 'publishing' : `quiet for ${duration(quietMs)}`);
  return h('li', { 'data-key': site.id }, h('a', { href: to('sites', [site.id]) },
    h('strong', {}, siteName(site)), problem ? badge(problem.tone, problem.label) : badge(site.health ?? 'online'),
    h('small', {}, isPresent(site) ? [count(site.clients ?? 0, 'client'), activity && [', ', activity]] : ['last seen ', lastSeen(site)])));
}

/** @param {Assessed[]} assessed */
function tilesCard(assessed) {
  const times = assessed.flatMap(({ site }) => (site.state === 'alive' && site.reported_ms) || []);
  return h('section', { class: 'card', 'data-key': 'tiles' },
    h('header', {}, h('h2', {}, 'Sites', times.length > 0 && h('small', {}, ' as of ', ago(Math.min(...times), ' ago'))),
      assessed.length > TILES_MAX && h('a', { href: to('sites') }, `All ${number(assessed.filter(({ site }) => !site.is_server).length)} sites`)),
    h('ul', { class: 'tiles' }, sorted(assessed, ({ site }) => (site.is_self ? '' : sortable(siteName(site)))).slice(0, TILES_MAX).map(tile)));
}
