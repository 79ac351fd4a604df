// A site's backlog, settings and services.

import { command, mqttCommand, shell } from '../../lib/commands.js';
import { h } from '../../lib/dom.js';
import { isPresent, shownBacklog } from '../../lib/fleet.js';
import { ago, count, duration } from '../../lib/format.js';
import { badge, card, facts, prose } from '../../lib/ui.js';

/** @typedef {import('../../types.d.ts').FleetSite} Site */
/** @typedef {import('../../types.d.ts').SiteSettings} SiteSettings */
/** @typedef {import('./answers.js').Answers} Answers */

/** The local port that the command for the first service forwards. */
const FIRST_LOCAL_PORT = 8081;

const SETTINGS_TONES = { current: 'ok', pending: 'none', refused: 'warning', rolled_back: 'warning' };

/** @param {Site} site */
export function settingsBadge({ settings, own_keys = {} }) {
  if (Object.keys(own_keys).length > 0) return badge('none', 'current + own keys');
  return settings && badge(SETTINGS_TONES[settings], settings.replace('_', ' '));
}

/** Parses a value of the fleet file. Nearly all of them are also JSON. @param {string | undefined} toml */
function parsed(toml) {
  try {
    return toml ? JSON.parse(toml) : null;
  } catch {
    return toml;
  }
}

/**
 * @param {Site} site
 * @param {Answers} answers
 * @param {string} handle the site's name in commands
 */
export function backlogCard(site, answers, handle) {
  const backlogs = isPresent(site) ? answers.backlogs : undefined;
  const outbox = backlogs?.reduce((sum, it) => ({ messages: sum.messages + it.messages, bytes: sum.bytes + it.bytes }), { messages: 0, bytes: 0 }) ?? site.outbox;
  const oldest = Math.max(0, ...(backlogs ?? []).map(({ age_s }) => age_s ?? 0));
  return card('Backlog', facts([
    ['From the site', outbox ? [shownBacklog(outbox), oldest > 0 && `, for up to ${duration(oldest * 1000)}`,
      !backlogs && site.reported_ms && h('small', {}, ' as of ', ago(site.reported_ms, ' ago'))] : 'unknown'],
    ['For the site', !site.is_self && shownBacklog(site.backlog)],
    ['In sessions', Boolean(site.session_messages) && count(site.session_messages ?? 0, 'message')],
    ['Lost', typeof site.lost_messages === 'number' && (site.lost_messages ? count(site.lost_messages, 'message') : 'none')],
  ]), command(isPresent(site) && !site.is_self ? shell('macula_ctl', '--site', handle, 'outbox') : 'macula_ctl outbox'));
}

/**
 * @param {Site} site
 * @param {Answers} answers
 * @param {SiteSettings | undefined} assigned
 */
export function settingsCard(site, { config }, assigned) {
  if (!site.settings) return card('Settings', h('p', { class: 'about' }, 'No fleet file of this node applies here.'));
  const isCurrent = site.settings === 'current';
  const pending = isPresent(site) ? 'It is trying the settings, or waits for its stage.' : 'It gets the settings when it returns.';
  const item = (/** @type {[string, string]} */ [key, value]) => {
    const actual = !isCurrent && config?.has(key) && JSON.stringify(config.get(key));
    return h('li', {}, h('code', {}, `${key} = ${value}`),
      actual && actual !== JSON.stringify(parsed(value)) && [' ', h('mark', {}, actual === 'null' ? 'not set at the site' : `the site has ${actual}`)]);
  };
  const own = Object.entries(site.own_keys ?? {}).map(([key, place]) =>
    h('li', {}, h('mark', {}, h('code', {}, key, config?.has(key) && ` = ${JSON.stringify(config.get(key))}`)), ' ', h('small', {}, place)));
  return card('Settings',
    h('p', {}, settingsBadge(site), ' ', isCurrent ? 'It has its part of the fleet file.' : site.settings === 'pending' ? pending : 'Its part of the fleet file is not in force.'),
    assigned && h('ul', { class: 'wrap' }, Object.entries(assigned.settings).map(item)),
    own.length > 0 && [h('p', {}, 'These keys are not in the fleet file, but in force from the board’s own configuration. To end one, give it a value in the fleet file.'),
      h('ul', { class: 'wrap' }, own)],
    assigned && h('p', { class: 'about wrap' }, `Users from the file: ${assigned.users.join(', ') || 'none'}`));
}

/**
 * @param {Site} site
 * @param {Answers} answers
 * @param {SiteSettings | undefined} assigned
 * @param {string} handle the site's name in commands
 */
export function servicesCard(site, { config, listeners = [] }, assigned, handle) {
  const offered = config?.get('forward.services') ?? parsed(assigned?.settings['forward.services']);
  const services = Array.isArray(offered) ? offered.map((entry) => String(entry).split('=').map((part) => part.trim())) : [];
  /** @type {(name: string, where: string, text: string | false) => HTMLElement} */
  const item = (name, where, text) => h('li', {}, h('span', {}, h('strong', {}, name), h('small', {}, where)), text && command(text, `the command for ${name}`));
  const items = services.map(([name, address], at) => item(name, address, !site.is_self && (name === 'ssh'
    ? shell('macula_ctl', 'ssh', `USER@${handle}`)
    : shell('macula_ctl', 'forward', handle, name, '--port', String(FIRST_LOCAL_PORT + at)))));
  const mqtt = mqttCommand(listeners, assigned?.users[0] ?? 'USER', 'PASSWORD');
  if (mqtt) items.push(item('MQTT', 'on the board', mqtt));
  const hint = config ? 'To reach its SSH server without a VPN, put `forward.services = ["ssh=127.0.0.1:22"]` into its configuration.'
    : 'A site tells operators its services while it is online.';
  return card('Services', items.length > 0 && h('ul', { class: 'services' }, items), !services.length && h('p', { class: 'about wrap' }, prose(hint)));
}
