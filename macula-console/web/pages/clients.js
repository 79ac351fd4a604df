// Clients page: the clients of all gateways, and this node's listeners and links to other meshes.

import { addDeviceButton } from '../lib/add-device.js';
import { ApiError, del, get } from '../lib/api.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { checkbox, form, input } from '../lib/form.js';
import { ago, bytes, count, duration, number, remaining } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { nameOf, node } from '../lib/names.js';
import { to } from '../lib/route.js';
import { spelled } from '../lib/spelling.js';
import { table } from '../lib/table.js';
import { badge, card, empty, facts, failure, field, prose, toast } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Client} Client */
/** @typedef {import('../types.d.ts').MeshClients} MeshClients */
/** @typedef {import('../types.d.ts').MeshLink} MeshLink */

const ROUTE = '/v1/gateways/clients';

/** Maximum number of problems that are shown without being expanded. */
const PROBLEMS_MAX = 3;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'clients',
  title: 'Clients',
  open(root, { signal, actions }) {
    actions(addDeviceButton(signal));
    const note = h('div', { class: 'notices' });
    const listeners = h('div', {});
    const users = h('datalist', { id: 'users' });
    const clients = table({
      label: 'Clients',
      key: (row) => JSON.stringify([row.node, row.connection, row.user, row.client]),
      open: (row) => openClient(row, signal),
      filter: 'Filter by client, user, gateway, address',
      columns: /** @type {import('../lib/table.js').Column<Client>[]} */ ([
        { title: 'Client', kind: 'mono', show: ({ client }) => client || 'no id' },
        { title: 'User', show: ({ user }) => user, width: '7.5rem' },
        { title: 'Gateway', show: (row) => node(row.node), by: (row) => nameOf(row.node), width: '8rem' },
        { title: 'Protocol', width: '7.5rem', wide: true, show: (row) => (row.from ? protocolOf(row) : badge('offline')) },
        { title: 'Address', kind: 'mono', width: '9rem', wide: 'widest', show: ({ from }) => from },
        { title: 'Subscriptions', kind: 'mono', wide: true, show: patternsOf },
        { title: 'Since', kind: 'number', by: ({ since_ms }) => -since_ms, width: '6.5rem', wide: 'wider', show: ({ since_ms }) => ago(since_ms) },
        { title: 'Queued', kind: 'number', by: ({ queued }) => queued, width: '5.5rem', wide: 'wider', show: ({ queued }) => number(queued) },
        { title: 'Dropped', kind: 'number', by: ({ dropped }) => dropped, width: '6rem', wide: 'wider', show: ({ dropped }) => (dropped ? badge('warning', number(dropped)) : 0) },
      ]),
      empty: 'No client is connected.',
    });
    root.append(note, clients.element, listeners, links(signal), card('Disconnect a user', disconnectForm(), users));
    rows('gateways', (all, { error }) => {
      const status = /** @type {MeshClients | undefined} */ (all.get(''));
      const found = /** @type {Client[]} */ ([...all.values()].filter((row) => row !== status));
      clients.update(found);
      draw(note, error ? failure(error) : status && problemsOf(status));
      draw(users, [...new Set(found.map(({ user }) => user))].map((user) => h('option', { value: user })));
    }, signal);
    rows('node', (all) => draw(listeners, card('Listeners of this node', listenerList(all.get('node')?.doors))), signal);
  },
};

/** @param {Client} client */
const protocolOf = ({ protocol, version }) => (protocol === 'websocket' ? 'WebSocket' : `${protocol.toUpperCase()} ${version ?? ''}`.trim());

/** Lists a client's first subscriptions, after their number if there are several. @param {Client} client */
const patternsOf = ({ patterns, subscriptions }) =>
  [subscriptions > 1 && h('span', { class: 'tag' }, number(subscriptions)), patterns.map(({ pattern, filter }) => filter ?? spelled(pattern)).join(', '), subscriptions > patterns.length && ', …'];

/** @param {Client} client */
function expiryOf({ session_expiry_s: seconds, from, since_ms }) {
  if (seconds === undefined) return null;
  if (seconds === 0) return 'when the connection ends';
  const interval = `${duration(seconds * 1000)} after the connection ends`;
  return from ? interval : [interval, ' (', remaining(since_ms + seconds * 1000), ')'];
}

/** Describes a client's will. Only a gateway that reports the keep-alive also reports wills. @param {Client} client */
function willOf({ will, keep_alive_s }) {
  if (!will) return keep_alive_s !== undefined && 'none';
  const options = [bytes(will.bytes), `QoS ${will.qos}`, will.retain && 'retained', will.delay_s > 0 && `delayed by ${duration(will.delay_s * 1000)}`];
  return [h('div', { class: 'mono wrap' }, will.topic), h('small', {}, options.filter(Boolean).join(', '))];
}

/** Names the gateways whose clients are missing. @param {MeshClients} status */
function problemsOf({ gateways, lookup_error }) {
  const errors = [lookup_error, ...gateways.map(({ error }) => error)].filter((error) => error !== undefined);
  const notices = errors.map((error) => failure(new ApiError(error, 200)));
  const more = notices.slice(PROBLEMS_MAX);
  return [notices.slice(0, PROBLEMS_MAX),
    more.length > 0 && h('details', {}, h('summary', {}, count(more.length, 'more gateway')), h('div', { class: 'notices' }, more))];
}

/**
 * Opens the dialog with a client's counters and subscriptions, in which an operator can disconnect it.
 * @param {Client} row
 * @param {AbortSignal} signal
 */
export async function openClient(row, signal) {
  const { node: gateway, user, client, connection, from } = row;
  const subscriptions = h('div', { class: 'stack' }, h('p', { class: 'about' }, 'Loading the subscriptions …'));
  const option = from ? checkbox('forget', 'Also delete its subscriptions and queued messages')
    : h('p', {}, 'Deleting the session discards its subscriptions and queued messages.');
  const disconnect = form(from ? 'Disconnect' : 'Delete session', option, async ({ forget }) => {
    await del(ROUTE, {}, { node: gateway, user, client, connection, forget: !from || Boolean(forget) });
    dialog.close();
    toast(from ? 'Client disconnected' : 'Session deleted');
    return null;
  }, { more: from && h('small', {}, 'The client can reconnect at once.') });
  const dialog = openDialog(client || `Client of ${user}`, [
    facts([
      ['User', user],
      ['Gateway', node(gateway)],
      ['Protocol', from && protocolOf(row)],
      ['Address', from],
      [from ? 'Connected for' : 'Offline for', ago(row.since_ms)],
      ['Keep-alive', row.keep_alive_s !== undefined && (row.keep_alive_s ? `${number(row.keep_alive_s)} s` : 'off')],
      ['Session expiry', expiryOf(row)],
      ['Will', willOf(row)],
      ['Messages', from && `${number(row.received)} published, ${number(row.refused)} refused, ${number(row.sent)} received`],
      ['Queue', `${count(row.queued, 'message')} (${bytes(row.queued_bytes)}), ${number(row.dropped)} dropped`],
      ['Throttled for', row.paused_ms > 0 && duration(row.paused_ms)],
    ]),
    subscriptions, disconnect,
  ], signal);
  try {
    const found = /** @type {MeshClients} */ (await get(ROUTE, { node: gateway, user, client }, signal));
    const current = found.clients.find((other) => other.client === client);
    const problem = found.gateways[0]?.error;
    draw(subscriptions, problem ? problemsOf(found) : current ? subscriptionList(current) : h('p', {}, 'The client has disconnected.'));
  } catch (error) {
    draw(subscriptions, failure(error));
  }
}

/** @param {Client} client */
const subscriptionList = ({ patterns }) => [
  h('h3', {}, count(patterns.length, 'subscription')),
  patterns.length > 0 && h('ul', { class: 'elements patterns' }, patterns.map(({ pattern, filter, group, qos }) => h('li', {},
    h('a', { class: 'mono wrap', href: to('topics', [pattern]) }, filter ?? spelled(pattern)), h('small', {}, !filter && group && `shared as ${group}, `, `QoS ${qos}`)))),
];

/**
 * Renders the links to other meshes, if there are any.
 * @param {AbortSignal} signal
 */
function links(signal) {
  const amount = (/** @type {string} */ title, /** @type {(row: MeshLink) => number} */ by, isBad = false) => ({
    title, by, kind: /** @type {const} */ ('number'), width: '5.5rem', wide: true,
    show: (/** @type {MeshLink} */ row) => (isBad && by(row) ? badge('warning', number(by(row))) : number(by(row))),
  });
  const list = table({
    label: 'Links to other meshes',
    key: (row) => `${row.name} ${row.with}`,
    columns: /** @type {import('../lib/table.js').Column<MeshLink>[]} */ ([
      { title: 'Link', show: ({ name }) => name, width: '9rem' },
      { title: 'Peer', kind: 'mono', wide: true, show: (row) => row.with },
      { title: 'State', kind: 'wrap', show: ({ trouble, standby, warning }) => (trouble ? [standby ? badge('standby') : badge('failed', 'down'), ' ', prose(trouble)] : warning ? [badge('warning', 'up'), ' ', prose(warning)] : badge('ok', 'up')) },
      amount('Sent', ({ sent }) => sent), amount('Received', ({ received }) => received), amount('Calls', ({ calls }) => calls),
      amount('Queued', ({ waiting }) => waiting), amount('Dropped', ({ dropped }) => dropped, true), amount('Refused', ({ refused }) => refused, true),
    ]),
  });
  const [container, shown] = [h('div', {}), card('Links to other meshes', list.element)];
  rows('links', (all) => {
    list.update(all.values());
    draw(container, all.size > 0 && shown);
  }, signal);
  return container;
}

/** @param {import('../types.d.ts').GatewayListener[]} [open] */
const listenerList = (open) => (open?.length
  ? facts(open.map(({ key, addr }) => [h('code', {}, key), h('span', { class: 'mono' }, addr)]))
  : empty('No port is open for MQTT or HTTP.', ['Open one with ', h('code', {}, 'macula_ctl config set gateway.mqtt 1883'), '.']));

/** Renders the disconnect form. Clients can reconnect immediately unless their password is revoked. */
const disconnectForm = () => form('Disconnect all',
  field('Disconnect all clients of', input('user', '', { required: true, list: 'users', placeholder: 'user name' })),
  async ({ user }) => {
    const ended = /** @type {MeshClients} */ (await del(ROUTE, {}, { user: user.trim() }));
    return [h('p', {}, `${count(ended.clients.length, 'client')} disconnected`), problemsOf(ended)];
  });
