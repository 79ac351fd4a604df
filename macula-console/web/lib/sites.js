// Groups members by their position in the network.

import { sortable, sorted } from './order.js';

/** @typedef {import('../types.d.ts').Member} Member */

/**
 * @typedef {object} Site
 * @property {string} key identifies the site in URLs and across updates
 * @property {string} label
 * @property {Member[]} members
 */

/** Key of the group of public nodes and relays. */
export const PUBLIC = 'public';

const LOCAL = 'local';
const UNKNOWN = 'unknown';

/** Labels of the groups that have no address of their own. */
const LABELS = new Map([[PUBLIC, 'Public'], [LOCAL, 'Local network'], [UNKNOWN, 'Older releases']]);

/**
 * Returns whether a member belongs on the map. Dead members do, because they are expected to return.
 * @param {Member} member
 */
export const isPlaced = ({ state, certificate }) => state !== 'left' && certificate !== 'revoked';

/**
 * Returns the sites by key, including the group `PUBLIC` unless it is empty.
 * @param {Member[]} members
 * @returns {Map<string, Site>}
 */
export function sitesOf(members) {
  const placed = members.filter(isPlaced);
  const relays = new Set(placed.flatMap(({ relays }) => relays ?? []));
  const isLan = !placed.some(({ reachability }) => reachability === 'public' || reachability === 'private');
  const keyOf = (/** @type {Member} */ { id, reachability, site }) => {
    if (isLan) return LOCAL;
    if (reachability === 'private') return site ?? id;
    if (reachability === 'public' || relays.has(id)) return PUBLIC;
    return reachability ? (site ?? LOCAL) : UNKNOWN;
  };
  /** @type {Map<string, Site>} */
  const sites = new Map();
  for (const member of placed) {
    const key = keyOf(member);
    const site = sites.get(key) ?? { key, label: '', members: [] };
    site.members.push(member);
    sites.set(key, site);
  }
  const scopes = new Set(members.map(({ scope }) => scope?.toLowerCase()));
  for (const site of sites.values()) site.label = labelOf(site, scopes);
  return sites;
}

/**
 * Returns the certified scope or else the `site` tag if all members agree on it, and otherwise the site's address.
 * @param {Site} site
 * @param {Set<string | undefined>} scopes all certified scopes in lower case, for which no tag may stand
 */
function labelOf({ key, members }, scopes) {
  const [{ tags, site, scope }] = members;
  if (key !== PUBLIC && scope && members.every((member) => member.scope === scope)) return scope;
  const isNamed = key !== PUBLIC && tags.site && !scopes.has(tags.site.toLowerCase()) && members.every((member) => member.tags.site === tags.site);
  return isNamed ? tags.site : (LABELS.get(key) ?? site ?? 'Private network');
}

/**
 * Returns at most `max` sites: this node's, then the largest ones by label. Paths and member states have no
 * influence, so that sites keep their place while those change.
 * @param {Site[]} sites
 * @param {number} max
 */
export function mainSites(sites, max) {
  const isOwn = (/** @type {Site} */ { members }) => members.some(({ is_self }) => is_self);
  const byLabel = sorted(sites, (site) => (isOwn(site) ? '' : `${sortable(site.label)} ${site.key}`));
  const chosen = new Set(sorted(byLabel, (site) => (isOwn(site) ? -Infinity : -site.members.length)).slice(0, max));
  return byLabel.filter((site) => chosen.has(site));
}
