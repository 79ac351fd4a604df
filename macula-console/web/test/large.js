// Simulates large meshes and meshes with NATs, by serving a real node's console with generated tables.

import { createServer, request } from 'node:http';

import { fleet, id } from './networks.js';

/** @typedef {import('../types.d.ts').Member} Member */
/** @typedef {Record<string, (members: Member[]) => [string, any][]>} Views the initial rows of each view */
/** @typedef {[RegExp, (query: URLSearchParams) => unknown][]} Routes answers by path */

export const MEMBERS = 1_000;
export const TOPICS = 10_000;

/** Number of topics that change each second. */
export const CHANGING = 2_000;

/** Number of clients of each site. */
const CLIENTS = 3;

/** Maximum number of rows per event, matching the node. */
const PART_MAX = 500;

/**
 * @param {number} number
 * @param {number} messages
 */
function topic(number, messages) {
  const levels = ['home', `room-${number % 100}`, `sensor-${number}`];
  return {
    topic: levels.join('.'), name: levels.join('.'), levels, messages, at_ms: Date.now(), publisher: id(number % MEMBERS), bytes: 24,
    encoding: 'json', payload: { celsius: messages + number / 10, battery: 97 },
  };
}

/** Returns a site's devices. The twelfth has refused messages. @param {number} length @param {number} now */
export const devices = (length, now) => Array.from({ length }, (_, at) => ({
  last_message_ms: now - at * 40_000,
  client: { node: id(2), client: `plug-${at}`, user: 'sensor', protocol: 'mqtt', connection: at, from: `192.168.1.${10 + at}`, since_ms: now - 3e7, received: 900 + at, refused: at === 11 ? 17 : 0 },
}));

/**
 * Returns a member as a site. The eighth has lost messages.
 * @param {Member} member
 * @param {number} at
 */
function site({ id, name, is_self, state, tags, path, via }, at) {
  const isLossy = at === 7;
  return {
    id, name, is_self, tags, path, via, state: state === 'dead' ? 'missing' : state, last_seen_ms: Date.now() - at * 900_000, version: '0.3.0',
    backlog: { messages: state === 'dead' ? at * 11 : 0, bytes: 0 }, outbox: { messages: is_self ? 14_443 : 0, bytes: 0 },
    health: isLossy ? 'degraded' : 'healthy', failed_checks: isLossy ? ['durable'] : [], failing_plugins: [], reported_ms: Date.now(),
    clients: CLIENTS, lost_messages: isLossy ? 42 : 0, disk_free_bytes: 9e9 + at * 1e8,
  };
}

/** @type {Views} */
const VIEWS = {
  members: (members) => members.map((member) => [member.id, member]),
  names: (members) => members.map(({ id, name, state }) => [id, { name, state }]),
  sites: (members) => members.map((member, at) => [member.id, site(member, at)]),
  topics: () => [['', { messages: TOPICS, lost: 0, forgotten: 0, retained_omitted: 0, retained_failed: 0 }], ...changed(0)],
};

/**
 * Answers about the generated members, which the real node does not know.
 * @type {Routes}
 */
const ROUTES = [[/^\/v1\/sites\/\w+\/devices$/, () => devices(CLIENTS, Date.now())]];

/**
 * Returns the topics that receive a message in the given second. In second 0, all of them do.
 * @param {number} second
 * @returns {[string, any][]}
 */
function changed(second) {
  const apart = second ? TOPICS / CHANGING : 1;
  return Array.from({ length: TOPICS / apart }, (_, at) => {
    const row = topic(at * apart + (second % apart), second + 1);
    return [row.topic, row];
  });
}

/**
 * Streams the tables in the format of `GET /v1/live`. Returns a function that replaces the members.
 * @param {string[]} views
 * @param {Member[]} members
 * @param {import('node:http').ServerResponse} response
 * @param {Views} overrides
 */
function live(views, members, response, overrides) {
  const send = (/** @type {any} */ event) => response.write(`data: ${JSON.stringify(event)}\n\n`);
  const sendRows = (/** @type {string} */ view, /** @type {[string, any][]} */ rows, /** @type {boolean} */ all) => {
    for (let at = 0; at === 0 || at < rows.length; at += PART_MAX) {
      send({ event: 'rows', view, all: all && at === 0, more: at + PART_MAX < rows.length, changed: Object.fromEntries(rows.slice(at, at + PART_MAX)), gone: [] });
    }
  };
  response.writeHead(200, { 'content-type': 'text/event-stream' });
  send({ event: 'hello', node: id(0), web: 'large', at_ms: Date.now() });
  for (const view of views) sendRows(view, { ...VIEWS, ...overrides }[view.split(' ')[0]]?.(members) ?? [], true);
  const topics = !overrides.topics && views.find((view) => view.startsWith('topics'));
  let second = 0;
  const timer = setInterval(() => topics && sendRows(topics, changed((second += 1)), false), 1000);
  response.on('close', () => clearInterval(timer));
  return (/** @type {Member[]} */ members) => ['names', 'members'].forEach((view) => sendRows(view, VIEWS[view](members), true));
}

/**
 * Starts a proxy for a node's console that substitutes the generated tables, and returns its address.
 * @param {import('./mesh.js').Node} node
 * @param {Member[]} [members]
 * @param {{views?: Views, routes?: Routes}} [overrides] other tables and answers
 */
export async function serveLarge(node, members = fleet(MEMBERS), { views = {}, routes = [] } = {}) {
  /** @type {Set<(members: Member[]) => void>} */
  const streams = new Set();
  const server = createServer((asked, response) => {
    const url = new URL(asked.url ?? '', 'http://localhost');
    if (url.pathname === '/v1/live') {
      const stream = live(url.searchParams.getAll('view'), members, response, views);
      streams.add(stream);
      response.on('close', () => streams.delete(stream));
      return;
    }
    const route = [...routes, ...ROUTES].find(([path]) => path.test(url.pathname));
    if (route) {
      response.writeHead(200, { 'content-type': 'application/json' }).end(`${JSON.stringify(route[1](url.searchParams))}\n`);
      return;
    }
    const passed = request({ socketPath: node.socket, method: asked.method, path: asked.url, headers: { connection: 'close' } }, (answer) => {
      response.writeHead(answer.statusCode ?? 502, answer.headers);
      answer.pipe(response);
    });
    passed.on('error', () => response.destroy());
    asked.pipe(passed);
  });
  await new Promise((listening) => server.listen(0, '127.0.0.1', () => listening(null)));
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  const update = (/** @type {Member[]} */ changed) => {
    members = changed;
    streams.forEach((stream) => stream(members));
  };
  return { address: `http://127.0.0.1:${port}/`, update, close: () => server.closeAllConnections() ?? server.close() };
}
