// Generated member lists for networks that nodes on loopback cannot form.

/** @typedef {import('../types.d.ts').Member} Member */

/** @param {number} number */
export const id = (number) => `${number}`.padStart(52, 'macula');

/**
 * @param {number} number member 0 is the node that serves the console
 * @param {Partial<Member>} [fields]
 * @returns {Member}
 */
const member = (number, fields) => ({
  id: id(number), name: `node-${number}`, addrs: [`192.0.2.${number % 256}:4433`], state: 'alive', since_ms: Date.now(), incarnation: 0,
  tags: { zone: `zone-${number % 5}` }, is_self: number === 0, reachability: 'local', site: null, relays: [], is_relay: false,
  path: number ? 'direct' : null, via: null, path_reason: null, version: 'macula/0.2.0', ...fields,
});

const RELAY = /** @type {const} */ ({ reachability: 'public', is_relay: true });
const UNCONNECTED = { path: null };

/**
 * @param {string} site
 * @param {...number} relays
 * @returns {Partial<Member>}
 */
const behindNat = (site, ...relays) => ({ reachability: 'private', site, relays: relays.map(id) });

/**
 * @param {number} relay
 * @returns {Partial<Member>}
 */
const relayed = (relay) => ({ path: 'relayed', via: id(relay), path_reason: 'a NAT uses unpredictable ports' });

/** Returns a mesh on one LAN, in which the last member runs an older release. @param {number} size */
export const lan = (size) =>
  Array.from({ length: size }, (_, number) => member(number, number > 0 && number === size - 1 ? { reachability: null } : {}));

/** Returns two servers and five sites, as seen from one of the homes. */
export const homes = () => [
  member(0, { name: 'kitchen', ...behindNat('198.51.100.7', 1, 2) }),
  member(1, { name: 'cloud-1', ...RELAY }),
  member(2, { name: 'cloud-2', ...RELAY }),
  member(3, { name: 'attic', ...behindNat('198.51.100.7', 1, 2) }),
  member(4, { name: 'cellar', ...behindNat('198.51.100.7', 1, 2) }),
  member(5, { name: 'sauna', tags: { site: 'cabin' }, ...behindNat('198.51.100.90', 1) }),
  member(6, { name: 'shed', tags: { site: 'cabin' }, state: 'dead', ...behindNat('198.51.100.90', 1), ...UNCONNECTED }),
  member(7, { name: 'van', ...behindNat('203.0.113.77', 1), ...relayed(1) }),
  member(8, { name: 'printer', ...behindNat('203.0.113.5', 2), path: 'tunnelled', path_reason: 'UDP is blocked' }),
  member(9, { name: 'reception', ...behindNat('203.0.113.5', 2), ...UNCONNECTED }),
  member(10, { name: 'boat', ...behindNat('2001:db8:85a3:1234::', 2), ...relayed(2) }),
];

/** Returns three relays and sites of 1 to 40 nodes, as seen from one of the relays. @param {number} size */
export const fleet = (size) => Array.from({ length: size }, (_, number) => {
  if (number < 3) return member(number, { name: `relay-${number + 1}`, ...RELAY });
  const site = number < 200 ? Math.floor(number / 40) : Math.floor(number / (number < 600 ? 2 : 1));
  const place = behindNat(`198.18.${site >> 8}.${site % 256}`, site % 3, (site + 1) % 3);
  if (number % 97 === 0) return member(number, { ...place, ...UNCONNECTED, state: number % 2 ? 'dead' : 'suspect' });
  if (site % 3 === 1) return member(number, { ...place, ...(number % 4 ? UNCONNECTED : relayed(1)) });
  return member(number, { ...place, path: site % 11 === 3 ? 'tunnelled' : 'direct' });
});
