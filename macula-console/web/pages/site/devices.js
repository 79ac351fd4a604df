// A site's MQTT clients, with their last activity and their refusals. One client, such as a Zigbee bridge, may stand for many devices.

import { addDeviceButton } from '../../lib/add-device.js';
import { draw, h } from '../../lib/dom.js';
import { isPresent } from '../../lib/fleet.js';
import { ago, count, number, time } from '../../lib/format.js';
import { shortTable } from '../../lib/short-table.js';
import { badge, failure } from '../../lib/ui.js';
import { openClient } from '../clients.js';
import { latest } from '../events.js';

/** @typedef {import('../../types.d.ts').Device} Device */
/** @typedef {import('../../types.d.ts').FleetSite} Site */
/** @typedef {import('../../types.d.ts').NodeEvent} NodeEvent */
/** @typedef {import('./answers.js').Answers} Answers */

const REFUSALS = ['client_refused', 'client_forbidden', 'client_ended', 'client_disconnected', 'client_replaced'];

/** Maximum number of refusals, and of past sign-ins, that are listed. */
const EVENTS_MAX = 5;

/** @param {Device} device */
function lastMessage({ client, last_message_ms }) {
  // An age would keep growing while the device publishes, because the site is not polled.
  if (last_message_ms) return time(last_message_ms);
  return client.from ? h('span', { class: 'about' }, client.received ? 'unknown' : 'none yet') : badge('warning', 'offline');
}

/** @type {import('../../lib/table.js').Column<Device>[]} */
const COLUMNS = [
  { title: 'Client', kind: 'mono', show: ({ client }) => client.client || 'no id' },
  { title: 'User', wide: true, show: ({ client }) => client.user },
  { title: 'Address', kind: 'mono', wide: 'wider', show: ({ client }) => client.from },
  { title: 'Connection', wide: true, width: '13.5rem', show: ({ client }) => [client.from ? 'since ' : 'ended ', time(client.since_ms)] },
  { title: 'Last message', kind: 'number', width: '9rem', show: lastMessage },
  { title: 'Messages', kind: 'number', wide: 'wider', width: '6.5rem', show: ({ client }) => number(client.received) },
  { title: 'Refused', kind: 'number', width: '5.5rem', show: ({ client }) => (client.refused ? badge('warning', number(client.refused)) : 0) },
];

/** Lists the last of each series of repeated events. @param {string} title @param {NodeEvent[]} events */
function eventList(title, events) {
  const distinct = new Map(events.map((it) => [JSON.stringify([it.event, it.fields.user, it.fields.from, it.fields.reason, it.fields.name]), it]));
  const omitted = distinct.size - EVENTS_MAX;
  return distinct.size > 0 && [h('h3', {}, title, omitted > 0 && h('small', {}, ` (and ${number(omitted)} earlier)`)),
    latest([...distinct.values()].sort((a, b) => a.number - b.number).slice(-EVENTS_MAX))];
}

/** @param {Site} site @param {Answers} answers */
function summaryOf(site, { devices, devicesError, at_ms = 0 }) {
  const published = site.last_message_ms && [' Its last known message was ', ago(site.last_message_ms, ' ago'), '.'];
  if (devices) {
    const connected = devices.filter(({ client }) => client.from).length;
    return [`${count(connected, 'client')} connected as of `, time(at_ms), isPresent(site) ? '.' : ', before the site went offline.', !connected && published];
  }
  if (isPresent(site) && !devicesError) return 'Asking the site …';
  if (!site.reported_ms) return 'This node has never had an answer from the site.';
  return [`${count(site.clients ?? 0, 'client was', 'clients were')} connected at its last answer, `, ago(site.reported_ms, ' ago'), '.', published];
}

/** @param {string} id @param {AbortSignal} signal */
export function devicesCard(id, signal) {
  const summary = h('div', { class: 'notes' });
  const past = h('div', { class: 'notes' });
  const list = shortTable({
    label: 'Clients', columns: COLUMNS, open: ({ client }) => openClient(client, signal),
    key: ({ client }) => JSON.stringify([client.connection, client.user, client.client]),
  }, ({ client }) => `${client.client} ${client.user} ${client.from ?? 'offline'}`);
  return {
    element: h('section', { class: 'card devices' }, h('header', {}, h('h2', {}, 'Clients'), addDeviceButton(signal, id)), summary, list.element, past),
    update(/** @type {Site} */ site, /** @type {Answers} */ answers) {
      const { devices = [], devicesError, events = [] } = answers;
      const isFine = (/** @type {Device} */ { client }) => Number(Boolean(client.from) && !client.refused);
      list.update(devices.toSorted((a, b) => isFine(a) - isFine(b)));
      draw(summary, h('p', { class: 'about' }, summaryOf(site, answers)), isPresent(site) && Boolean(devicesError) && failure(devicesError));
      // A sensor on a battery connects only to publish.
      const listed = new Set(devices.map(({ client }) => client.client));
      draw(past, eventList('Refusals', events.filter(({ event }) => REFUSALS.includes(event))),
        answers.devices && eventList('No longer connected', events.filter(({ event, fields }) => event === 'client_connected' && fields.protocol === 'mqtt' && !listed.has(fields.client))));
    },
  };
}
