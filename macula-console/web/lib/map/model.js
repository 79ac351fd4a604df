// Reduces the member list to the boxes and lines of the map. Their number is bounded for any mesh size.

import { count, id as short, number, presence } from '../format.js';
import { sortable, sorted } from '../order.js';
import { to } from '../route.js';
import { mainSites, PUBLIC, sitesOf } from '../sites.js';

/** @typedef {import('../../types.d.ts').Member} Member */
/** @typedef {import('../../types.d.ts').Path} Path */
/** @typedef {import('../sites.js').Site} Site */

/**
 * One member, or several that are counted together.
 * @typedef {object} Row
 * @property {string} key
 * @property {string} label
 * @property {string} note short text at the end of the row
 * @property {string} description text alternative
 * @property {string} [href]
 * @property {'node' | 'relay' | 'suspect' | 'dead'} [mark]
 * @property {boolean} [isSelf]
 */

/** @typedef {{key: string, label: string, description: string, href: string, size: number, rows: Row[]}} Box */
/** @typedef {{kind: Path | 'relay', from: string, to: string}} Line connects two rows or boxes, given by key */
/** @typedef {{middle?: Box, sites: Box[], lines: Line[], summary: string}} Model */

/** Maximum number of rows of a site, the public nodes, and a mesh that is a single box. */
const ROWS_MAX = { site: 5, middle: 8, alone: 10 };

/** Key of the box that counts the sites without a box of their own. */
const OTHERS = 'others';

/** Rows of the box `OTHERS`. All are always present, so that its height is constant. */
const STATUSES = ['direct', 'relayed', 'tunnelled', 'not connected', 'missing'];

/** @param {Member} member */
const isLost = ({ state }) => state === 'suspect' || state === 'dead';

/** @param {Member} member */
const statusOf = (member) => (isLost(member) ? 'missing' : (member.path ?? 'not connected'));

/** @param {Member} member */
const labelOf = ({ id, name }) => name ?? short(id);

/**
 * @param {Member[]} members
 * @param {number} sitesMax maximum number of boxes for sites
 * @returns {Model}
 */
export function modelOf(members, sitesMax) {
  const all = sitesOf(members);
  const middle = all.get(PUBLIC);
  const sites = [...all.values()].filter((site) => site !== middle);
  const shown = mainSites(sites, sites.length > sitesMax ? sitesMax - 1 : sitesMax);
  const others = sites.filter((site) => !shown.includes(site));
  const builder = new Builder([...all.values()].flatMap((site) => site.members));
  const isAlone = all.size === 1;
  return {
    middle: middle && builder.box(middle, isAlone ? ROWS_MAX.alone : ROWS_MAX.middle),
    sites: [
      ...shown.map((site) => builder.box(site, isAlone ? ROWS_MAX.alone : ROWS_MAX.site)),
      ...(others.length ? [builder.others(others)] : []),
    ],
    lines: builder.lines(),
    summary: summaryOf(builder.members, sites.length, middle?.members.length ?? 0),
  };
}

/** Creates boxes, and remembers the row of each member for the lines. */
class Builder {
  /** @param {Member[]} members */
  constructor(members) {
    this.members = members;
    this.byId = new Map(members.map((member) => [member.id, member]));
    /** @type {Map<string, {box: string, row: string}>} */
    this.places = new Map();
  }

  /** @param {string} id */
  nameOf(id) {
    return this.byId.get(id)?.name ?? short(id);
  }

  /**
   * @param {Site} site
   * @param {number} rowsMax
   * @returns {Box}
   */
  box({ key: site, label, members }, rowsMax) {
    const key = `site ${site}`;
    const href = to('sites', [], { show: 'connections', site });
    const rank = (/** @type {Member} */ { is_self, is_relay }) => (is_self ? 0 : is_relay ? 1 : 2);
    const ordered = sorted(members, (member) => `${rank(member)} ${sortable(member.label ?? member.name ?? '~')} ${member.id}`);
    const rest = ordered.splice(members.length > rowsMax ? rowsMax - 1 : rowsMax);
    const rows = ordered.map((member) => this.row(member, site === PUBLIC));
    for (const { id } of ordered) this.places.set(id, { box: key, row: id });
    for (const { id } of rest) this.places.set(id, { box: key, row: `more ${site}` });
    if (rest.length) {
      const more = `${number(rest.length)} more`;
      const lost = rest.filter(isLost).length;
      const note = lost ? `${number(lost)} missing` : '';
      rows.push({ key: `more ${site}`, label: more, note, description: `${more}: ${tally(rest)}`, href });
    }
    const relays = [...new Set(members.flatMap(({ relays }) => relays ?? []))].map((id) => this.nameOf(id)).sort();
    const description = `${label}, ${count(members.length, 'member')}${relays.length ? `, reachable through ${relays.join(', ')}` : ''}`;
    return { key, label, description, href, size: members.length, rows };
  }

  /**
   * @param {Member} member
   * @param {boolean} isPublic
   * @returns {Row}
   */
  row(member, isPublic) {
    const { id, state, path, via, is_self } = member;
    const isRelay = isPublic && member.is_relay;
    const note = is_self ? 'this node' : isLost(member) ? presence(state) : (path ?? '');
    const detail = note === 'relayed' && via ? `relayed through ${this.nameOf(via)}` : note || 'not connected';
    return {
      key: id,
      label: labelOf(member),
      note,
      description: [labelOf(member), isRelay && 'relay', detail].filter(Boolean).join(', '),
      href: to('sites', [id]),
      mark: state === 'suspect' || state === 'dead' ? state : isRelay ? 'relay' : 'node',
      isSelf: is_self,
    };
  }

  /**
   * Returns the box that counts the members of `sites` by path.
   * @param {Site[]} sites
   * @returns {Box}
   */
  others(sites) {
    const members = sites.flatMap((site) => site.members);
    for (const member of members) this.places.set(member.id, { box: OTHERS, row: `${OTHERS} ${statusOf(member)}` });
    const rows = counts(members).map(([status, size]) =>
      ({ key: `${OTHERS} ${status}`, label: status, note: number(size), description: `${number(size)} ${status}` }));
    const label = count(sites.length, 'other site');
    const description = `${label}, ${count(members.length, 'member')}`;
    return { key: OTHERS, label, description, href: to('sites', [], { show: 'connections' }), size: members.length, rows };
  }

  /**
   * Returns the lines from sites to their relays, then this node's paths. A relayed path starts at its relay,
   * because the first hop is the path to that relay.
   */
  lines() {
    /** @type {Map<string, Line>} */
    const lines = new Map();
    const add = (/** @type {Line['kind']} */ kind, /** @type {string | undefined} */ from, /** @type {string | undefined} */ to) => {
      if (from && to && from !== to) lines.set(`${kind} ${from} ${to}`, { kind, from, to });
    };
    const rowOf = (/** @type {string | null | undefined} */ id) => this.places.get(id ?? '')?.row;
    const own = rowOf(this.members.find(({ is_self }) => is_self)?.id);
    for (const { id, state, relays, path, via } of this.members) {
      if (state === 'dead') continue;
      for (const relay of relays ?? []) add('relay', rowOf(relay), this.places.get(id)?.box);
      if (path) add(path, (path === 'relayed' && rowOf(via)) || own, rowOf(id));
    }
    // Sort into painting order, which also makes the result independent of the order of the members.
    const order = ['relay', 'tunnelled', 'direct', 'relayed'];
    return sorted([...lines], ([key, { kind }]) => `${order.indexOf(kind)} ${key}`).map(([, line]) => line);
  }
}

/**
 * Returns the number of members with each status.
 * @param {Member[]} members
 * @returns {[string, number][]}
 */
const counts = (members) => STATUSES.map((status) => [status, members.filter((member) => statusOf(member) === status).length]);

/** Formats the counts as `3 direct, 1 relayed`. @param {Member[]} members */
const tally = (members) => counts(members).filter(([, size]) => size).map(([status, size]) => `${number(size)} ${status}`).join(', ');

/**
 * @param {Member[]} members
 * @param {number} sites
 * @param {number} publics
 */
function summaryOf(members, sites, publics) {
  const places = [publics && `${number(publics)} public`, sites && `${number(members.length - publics)} in ${count(sites, 'site')}`];
  const total = count(members.length, 'member');
  const where = publics ? `${total}: ${places.filter(Boolean).join(' and ')}.` : `${total} in ${count(sites, 'site')}.`;
  const peers = members.filter(({ is_self }) => !is_self);
  return peers.length ? `${where} From this node: ${tally(peers)}.` : where;
}
