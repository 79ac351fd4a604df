// The enrolled sites: their names and states, and requests to them.

import { get, site as shownSite } from './api.js';
import { ago, bytes, count, id as short } from './format.js';
import { rows } from './live.js';
import { levelsOf } from './patterns.js';
import { session } from './session.js';

/** @typedef {import('../types.d.ts').FleetSite} Site */

/** The sites that did not answer when they were last asked, by id. @type {Map<string, Site>} */
const unanswered = new Map();

/** Asks the live sites. Their answers arrive through the live view. @param {AbortSignal} signal */
export async function ask(signal) {
  /** @type {Site[]} */
  const sites = await get('/v1/sites', {}, signal);
  unanswered.clear();
  for (const site of sites) if (site.error) unanswered.set(site.id, site);
}

/** Returns the reason why a site did not answer, unless it has since. @param {Site} site */
export function answerError({ id, reported_ms }) {
  const asked = unanswered.get(id);
  return asked && asked.reported_ms === reported_ms ? asked.error : null;
}

/** Returns for how long a site's devices had published nothing at its last answer. @param {Site} site */
export const quietFor = ({ last_message_ms, reported_ms }) => (last_message_ms && reported_ms ? reported_ms - last_message_ms : undefined);

/** Returns the sites without asking them. @param {AbortSignal} signal @returns {Promise<Site[]>} */
export const knownSites = (signal) => new Promise((resolve) => {
  const stop = rows('sites', (all, { isPartial }) => {
    if (isPartial) return;
    stop();
    resolve([...all.values()]);
  }, signal);
});

/** @param {Site} site */
export const siteName = ({ name, scope, id }) => scope ?? name ?? short(id);

/** Leaves out the servers, which summaries do not count. @param {Site[]} sites */
export const withoutServers = (sites) => sites.filter(({ is_server }) => !is_server);

/** @param {Site} site */
export const isPresent = ({ state }) => state === 'alive' || state === 'suspect';

/** Returns the number of clients that are connected to a site, as far as this node can reach them. @param {Site} site */
export const clientsOf = (site) => (site.state === 'alive' ? site.clients ?? 0 : 0);

/** @param {Site} site */
export function lastSeen({ state, last_seen_ms, last_seen_is_approximate }) {
  if (state === 'alive') return 'now';
  if (!last_seen_ms) return 'unknown';
  return last_seen_is_approximate ? ['within ', ago(last_seen_ms)] : ago(last_seen_ms, ' ago');
}

/** @param {{messages: number, bytes: number}} backlog */
export const shownBacklog = ({ messages, bytes: size }) => (messages > 0 ? `${count(messages, 'message')}, ${bytes(size)}` : 'none');

/** Returns whether the user may use the routes that a node offers only to its own operators. */
export const isLocalOperator = () => session.isOperator && !shownSite;

/** Returns the path of a route of a site's admin API. @param {Site} site @param {string} path */
export const atSite = ({ id, is_self }, path) => (is_self ? path : `/v1/remote/${id}${path}`);

/** Returns the topic levels that precede the name of a scope. @param {AbortSignal} signal */
export const scopePrefix = async (signal) => levelsOf((await get('/v1/config/scope.prefix', {}, signal)).value);
