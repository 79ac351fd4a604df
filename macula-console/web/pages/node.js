// The page about the node that serves the console: its addresses, its traffic and its health checks.

import { draw, h } from '../lib/dom.js';
import { ago, bytes, count, duration } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { node as nodeLink } from '../lib/names.js';
import { badge, card, copy, facts, prose } from '../lib/ui.js';
import { CHARTS, charts } from './metrics.js';

/** @typedef {import('../types.d.ts').Status} Status */

/** Titles of the charts reused from the metrics page. */
const SHOWN = ['Messages', 'Calls', 'Traffic'];

const DAY_S = 86_400;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'node',
  title: 'This node',
  icon: 'members',
  open(root, { signal }) {
    const node = h('div');
    const health = h('div');
    root.append(charts(CHARTS.filter(([title]) => SHOWN.includes(title)), 'short', signal), h('div', { class: 'cards' }, node, health));
    rows('node', (all) => draw(node, all.has('node') && nodeCard(all.get('node'))), signal);
    rows('health', (all) => draw(health, card('Health checks', facts([...all.values()].map(({ name, status, message }) =>
      [name.replaceAll('_', ' '), h('span', { class: 'wrap' }, badge(status), ' ', prose(message))])))), signal);
  },
};

/** @param {Status} status */
function nodeCard(status) {
  const mono = (/** @type {string[]} */ texts) => texts.map((text) => h('div', { class: 'mono' }, text));
  const broken = status.tasks.filter(({ state }) => state !== 'running');
  const { access, usage } = status;
  return card('Status', facts([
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
    ['Traffic', usage && measured(usage.traffic, usage.period_s, usage.internet)],
    ['Disk writes', usage && (Object.keys(usage.disk).length > 0 ? measured(usage.disk, usage.period_s) : 'not reported by this operating system')],
    ['Tasks', broken.length > 0 && broken.map(({ name, state, last_failure }) => h('div', {}, name, ' ', badge(state), ' ', last_failure ?? ''))],
  ]));
}

/**
 * Renders the bytes of the measured period, with the largest purposes first. The node reports them per day, which
 * would exaggerate one transfer in a short period.
 * @param {Record<string, number>} byPurpose
 * @param {number} seconds
 * @param {number} [internet]
 */
function measured(byPurpose, seconds, internet) {
  const size = (/** @type {number} */ perDay) => bytes(Math.round((perDay * seconds) / DAY_S));
  const parts = Object.entries(byPurpose).filter(([, perDay]) => perDay > 0).sort(([, one], [, other]) => other - one);
  const total = parts.reduce((sum, [, perDay]) => sum + perDay, 0);
  return [h('div', {}, `${size(total)} in the last ${duration(seconds * 1000)}`, internet !== undefined && ` (${size(internet)} on the internet)`),
    h('div', { class: 'about' }, parts.map(([purpose, perDay]) => `${purpose} ${size(perDay)}`).join(', '))];
}
