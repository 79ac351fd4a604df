// The dialog that gives a device a user at a site, and shows how it connects.

import { get, put } from './api.js';
import { command, mqttCommand } from './commands.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { atSite, isLocalOperator, isPresent, knownSites, siteName } from './fleet.js';
import { form, input, select } from './form.js';
import { sortable, sorted } from './order.js';
import { finding } from './problems.js';
import { button, copy, facts, field, prose } from './ui.js';

/** @typedef {import('../types.d.ts').FleetSite} Site */

/** 32 characters that are hard to confuse, so that 20 of them carry 100 bits. */
const ALPHABET = 'abcdefghijkmnpqrstuvwxyz23456789';
const PASSWORD_LENGTH = 20;

const newPassword = () => [...crypto.getRandomValues(new Uint8Array(PASSWORD_LENGTH))].map((byte) => ALPHABET[byte % ALPHABET.length]).join('');

/**
 * Renders the button, for operators.
 * @param {AbortSignal} signal closes the dialog
 * @param {string} [siteId] the site that is chosen at first
 */
export const addDeviceButton = (signal, siteId) => isLocalOperator() && button('Add a device', async () => {
  const sites = sorted((await knownSites(signal)).filter(({ state }) => state !== 'revoked'), (site) => sortable(siteName(site)));
  const first = siteId ?? (sites.find((site) => site.scope && isPresent(site)) ?? sites.find(({ is_self }) => is_self))?.id;
  const fields = h('div', { class: 'fields' },
    field('Site', select('site', sites.map((site) => [site.id, siteName(site) + (isPresent(site) ? '' : ` (${site.state})`)]), first)),
    field('User name', input('user', '', { required: true, autofocus: true, placeholder: 'thermostat' })),
    field('Password', input('password', newPassword(), { required: true })));
  const content = h('div', {}, form('Add', fields, async ({ site: id, user, password }) => {
    const site = /** @type {Site} */ (sites.find((site) => site.id === id));
    content.replaceChildren(h('div', { class: 'stack' }, await addUser(site, user.trim(), password)));
    content.querySelector('button')?.focus();
    return null;
  }, { more: h('small', {}, 'A device can also sign in as a user that the site already has.') }));
  openDialog('Add a device', content, signal);
});

/**
 * Adds the user, and renders the device's settings.
 * @param {Site} site
 * @param {string} name
 * @param {string} password
 */
async function addUser(site, name, password) {
  const inFleetFile = (/** @type {string} */ purpose) => [
    h('p', {}, prose(`${purpose}, put this under \`[site.${site.scope}]\` in the fleet file, and run \`macula_ctl fleet apply\`:`)),
    command(`users.${JSON.stringify(name)} = ${JSON.stringify(password)}`, 'the line'),
  ];
  if (!isPresent(site) && site.settings) {
    return [finding({ tone: 'warning', text: `${siteName(site)} is offline, so the user was not added.` }), inFleetFile('To add it when the site returns')];
  }
  const [users, { doors = [] }] = await Promise.all([get(atSite(site, '/v1/users')), get(atSite(site, '/v1/status'))]);
  if (users.some((/** @type {{name: string}} */ user) => user.name === name)) throw new Error(`the user “${name}” already exists there: choose another name, or give the device that user’s password`);
  await put(atSite(site, '/v1/users'), { name, password });
  const trial = mqttCommand(doors, name, password);
  const address = (/** @type {import('../types.d.ts').GatewayListener} */ { key, addr }) =>
    h('div', {}, addr.replace(/^(0\.0\.0\.0|\[::\]):/, 'The board’s address in the local network, port '), ' ', h('small', {}, key.replace('gateway.', '')));
  return [
    finding({ tone: 'ok', text: `${siteName(site)} now has the user “${name}”.`, remedy: 'Enter these settings on the device. The password is shown only once' }),
    facts([['Broker', doors.length > 0 && doors.map(address)], ['User name', h('code', { class: 'wrap' }, name)], ['Password', [h('code', { class: 'wrap' }, password), copy(password, 'the password')]]]),
    trial && [h('p', {}, 'To try them, run this on the board:'), command(trial)],
    !doors.length && finding({ tone: 'warning', text: 'The site has no port for devices yet.', remedy: 'Set its `gateway.mqtt` to `0.0.0.0:1883`' }),
    site.settings && site.scope && inFleetFile('To keep the user when the board is replaced'),
  ];
}
