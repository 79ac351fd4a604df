// The API answers of a server with many scoped sites, for `serveLarge`.

import { levelsOf, matches } from '../lib/patterns.js';
import { devices } from './large.js';
import { fleet, id } from './networks.js';

const KINDS = ['home', 'van', 'shop', 'barn'];

const MINUTE_MS = 60_000;
const READING_INTERVAL_MS = 5 * MINUTE_MS;
const HISTORY_MS = 30 * 24 * 60 * MINUTE_MS;

/** Maximum number of entries per page of history, matching the node. */
const PAGE_MAX = 1000;

const DEVICES = 12;

const SETTINGS = { 'forward.services': '["ssh=127.0.0.1:22", "inverter=192.168.1.50:80"]', 'gateway.mqtt': '"0.0.0.0:1883"', 'scope.export': '["meter/#", "door/#"]' };

const LOCKED_OUT = { name: 'gateway', status: 'warning', message: 'the device at 192.168.1.31 is locked out as user "sensor"', mend: 'correct its password or the user' };

/**
 * In each hundred, the sixth site is missing, and the third has a locked-out device and has rolled back its settings.
 * @param {number} at 0 for the server
 * @param {number} now
 */
function site(at, now) {
  const name = at ? `${KINDS[at % KINDS.length]}-${at}` : 'server';
  const isMissing = at % 100 === 5;
  const isDegraded = at % 100 === 2;
  const heard = isMissing ? now - 190 * MINUTE_MS : now;
  return {
    id: id(at), name, scope: at ? name : null, is_self: !at, state: isMissing ? 'missing' : 'alive', last_seen_ms: heard, reported_ms: at ? heard : null,
    last_message_ms: heard - (at % 13) * 3000, version: '0.3.0', path: at && !isMissing ? 'direct' : null, clients: at ? DEVICES - (at % 5) : 2, lost_messages: 0,
    backlog: { messages: isMissing ? 4 : 0, bytes: isMissing ? 380 : 0 }, outbox: { messages: at ? 0 : 4, bytes: 0 }, disk_free_bytes: 11e9,
    health: isDegraded ? 'degraded' : 'healthy', failed_checks: isDegraded ? ['gateway'] : [], failing_plugins: [],
    settings: at ? (isDegraded ? 'rolled_back' : 'current') : null, settings_problem: isDegraded ? 'it could not reach the server' : null,
  };
}

/** Returns a page of a log in which each site has a reading every five minutes. @param {ReturnType<typeof site>[]} sites @param {URLSearchParams} query @param {number} now */
function history(sites, query, now) {
  const pattern = query.get('pattern') ?? '';
  const [, scope] = levelsOf(pattern);
  const chosen = sites.filter((site) => site.scope && (scope === '+' || scope === site.scope) && matches(pattern, `sites.${site.scope}.meter.power`));
  const first = Math.ceil(Math.max(Date.parse(query.get('since') ?? ''), now - HISTORY_MS) / READING_INTERVAL_MS);
  const last = Math.ceil(Math.min(Date.parse(query.get('until') ?? '') || now, now) / READING_INTERVAL_MS);
  const end = Math.max(0, last - first) * chosen.length;
  const entries = [];
  let next = Number(query.get('from'));
  for (; next < end && entries.length < PAGE_MAX; next += 1) {
    const site = chosen[next % chosen.length];
    const step = first + Math.floor(next / chosen.length);
    const watts = Math.round((1.1 - Math.cos((step / 144) * Math.PI)) * (300 + 70 * (sites.indexOf(site) % 13)) + ((step * step) % 67));
    const message = { topic: `sites.${site.scope}.meter.power`, publisher: site.id, published_ms: step * READING_INTERVAL_MS };
    if (message.published_ms <= site.last_seen_ms) entries.push({ offset: next, encoding: 'text', payload: JSON.stringify({ watts, volts: 230 }), message });
  }
  return { entries, next, end, first: 0 };
}

/** @param {number} size the number of nodes, including the server */
export function generatedFleet(size) {
  const now = Date.now();
  const sites = Array.from({ length: size }, (_, at) => site(at, now));
  /** @type {import('../types.d.ts').Member[]} */
  const members = fleet(size).map((member, at) => ({ ...member, name: sites[at].name, state: sites[at].state === 'missing' ? 'dead' : 'alive' }));
  const status = { name: 'server', health: 'healthy', realms: ['default'], access: { closed: true, holds_key: true, holders: [] } };
  /** @type {(minutesAgo: number, event: string, fields: object) => [string, object]} */
  const event = (minutesAgo, event, fields) => [event, { number: 1000 - minutesAgo, at_ms: now - minutesAgo * MINUTE_MS, level: 'info', layer: 'node', event, text: event, fields }];
  const messages = { kind: 'counter', step_ms: 10_000, end_ms: now, lines: [{ labels: '', values: Array.from({ length: 90 }, (_, at) => size + ((at * at) % 7)) }] };
  /** @type {import('./large.js').Routes} */
  const routes = [
    [/^\/v1\/sites$/, () => sites],
    [/^\/v1\/fleet\/boards$/, () => []],
    [/^\/v1\/fleet\/sites\//, () => ({ version: 1, settings: SETTINGS, users: ['sensor'] })],
    [/^\/v1\/durable$/, () => [{ name: '_capture.readings', realm: 'default', patterns: ['sites.#'] }]],
    [/^\/v1\/logs\/history$/, (query) => history(sites, query, now)],
    [/^\/v1\/logs\/usage$/, () => ({ log: 'readings', bytes: 3e9, oldest_ms: now - HISTORY_MS, holds: '30 days', per_site: true,
      sites: [{ site: 'barn-3', entries: 8640, bytes: 1e9, oldest_ms: now - HISTORY_MS / 2, is_full: true }] })],
    [/devices$/, () => devices(DEVICES, now)],
    [/remote.*health$/, () => ({ checks: [LOCKED_OUT] })],
    [/remote.*events$/, () => event(2, 'client_refused', { user: '"sensor"', client: '"freezer"', from: '192.168.1.31', reason: 'wrong password' })[1]],
    [/remote.*status$/, () => ({ doors: [{ key: 'gateway.mqtt', addr: '0.0.0.0:1883' }] })],
    [/remote.*outbox$/, () => ({ backlogs: [] })],
    [/remote.*config$/, () => Object.entries({ ...SETTINGS, 'scope.export': '["meter/#"]' }).map(([key, value]) => ({ key, value: JSON.parse(value) }))],
  ];
  /** @type {import('./large.js').Views} */
  const views = {
    node: () => [['node', status]],
    sites: () => sites.map((site) => [site.id, site]),
    topics: () => [],
    history: () => [['macula_durable_received', messages]],
    events: () => [event(190, 'member_dead', { member: id(5) }), event(52, 'board_decided', { user: 'anna', name: 'barn-7', decision: 'approve' }),
      event(51, 'member_joined', { member: id(7) }), event(24, 'fleet_applied', { user: 'anna' }), event(6, 'member_back', { member: id(3) })],
  };
  return { members, views, routes };
}
