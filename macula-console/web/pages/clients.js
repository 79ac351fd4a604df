// Clients page: gateway listeners, connected clients and links to other meshes.

import { del } from '../lib/api.js';
import { draw, h } from '../lib/dom.js';
import { form, input } from '../lib/form.js';
import { ago, count, number } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { table } from '../lib/table.js';
import { badge, card, empty, facts, field, prose } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Client} Client */
/** @typedef {import('../types.d.ts').MeshLink} MeshLink */

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'clients',
  title: 'Clients',
  count: (status) => (status.doors ? status.clients : undefined),
  open(root, { signal }) {
    const listeners = h('div', {});
    const users = h('datalist', { id: 'users' });
    const clients = table({
      label: 'Clients',
      key: ({ user, client, protocol, since_ms }) => `${user} ${client} ${protocol} ${since_ms}`,
      filter: 'Filter by user, client, address',
      columns: [
        { title: 'User', show: ({ user }) => user, width: '9rem' },
        { title: 'Client', kind: 'mono', show: ({ client }) => client },
        { title: 'Protocol', width: '6rem', wide: true, show: ({ protocol }) => protocol },
        { title: 'Address', kind: 'mono', width: '9rem', wide: true, show: ({ from }) => from ?? badge('offline') },
        { title: 'Since', kind: 'number', by: ({ since_ms }) => -since_ms, width: '6.5rem', wide: true, show: ({ since_ms }) => ago(since_ms) },
        { title: 'Published', kind: 'number', by: ({ received }) => received, width: '6rem', wide: true, show: ({ received }) => received },
        { title: 'Received', kind: 'number', by: ({ sent }) => sent, width: '6rem', wide: true, show: ({ sent }) => sent },
        { title: 'Queued', kind: 'number', by: ({ queued }) => queued, width: '5.5rem', wide: true, show: ({ queued }) => queued },
        { title: 'Dropped', kind: 'number', by: ({ dropped }) => dropped, width: '5.5rem', show: ({ dropped }) => (dropped ? badge('warning', String(dropped)) : 0) },
      ],
      empty: 'No client is connected.',
    });
    root.append(listeners, clients.element, links(signal), card('Disconnect', disconnectForm(), users));
    rows('clients', (all) => {
      const found = /** @type {Client[]} */ ([...all.values()]);
      clients.update(found);
      draw(users, [...new Set(found.map(({ user }) => user))].map((user) => h('option', { value: user })));
    }, signal);
    rows('node', (all) => draw(listeners, card('Listeners', listenerList(all.get('node')?.doors))), signal);
  },
};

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
      { title: 'State', kind: 'wrap', show: ({ trouble }) => (trouble ? [badge('failed', 'down'), ' ', prose(trouble)] : badge('ok', 'up')) },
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
const disconnectForm = () => form('Disconnect',
  field('Disconnect all clients of', input('user', '', { required: true, list: 'users', placeholder: 'user name' })),
  async ({ user }) => {
    const { clients } = await del('/v1/clients', {}, { user: user.trim() });
    return h('p', {}, `${count(clients, 'client')} disconnected`);
  });
