// Simulates a large mesh by serving a real node's console with generated member and topic tables.

import { createServer, request } from 'node:http';

export const MEMBERS = 1_000;
export const TOPICS = 10_000;

/** Number of topics that change each second. */
export const CHANGING = 2_000;

/** Maximum number of rows per event, matching the node. */
const PART_MAX = 500;

/** @param {number} number */
const id = (number) => `${number}`.padStart(52, 'macula');

/** @param {number} number */
const member = (number) => ({
  id: id(number), name: `node-${number}`, addrs: [`192.0.2.${number % 256}:4433`], state: 'alive', since_ms: Date.now(), incarnation: 0,
  tags: { zone: `zone-${number % 5}` }, is_self: number === 0,
});

/**
 * @param {number} number
 * @param {number} messages
 */
const topic = (number, messages) => ({
  topic: `home.room-${number % 100}.sensor-${number}`, messages, at_ms: Date.now(), publisher: id(number % MEMBERS), retained: false, bytes: 24,
  payload: { encoding: 'json', payload: { celsius: messages + number / 10, battery: 97 } }, headers: {},
});

/** @type {Record<string, () => [string, any][]>} initial rows of each view */
const VIEWS = {
  members: () => Array.from({ length: MEMBERS }, (_, number) => [id(number), member(number)]),
  names: () => Array.from({ length: MEMBERS }, (_, number) => [id(number), { name: `node-${number}`, state: 'alive' }]),
  topics: () => [['', { messages: TOPICS, lost: 0, forgotten: 0 }], ...changed(0)],
};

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
 * Streams the tables in the format of `GET /v1/live`.
 * @param {string[]} views
 * @param {import('node:http').ServerResponse} response
 */
function live(views, response) {
  const send = (/** @type {any} */ event) => response.write(`data: ${JSON.stringify(event)}\n\n`);
  const sendRows = (/** @type {string} */ view, /** @type {[string, any][]} */ rows, /** @type {boolean} */ all) => {
    for (let at = 0; at === 0 || at < rows.length; at += PART_MAX) {
      send({ event: 'rows', view, all: all && at === 0, more: at + PART_MAX < rows.length, changed: Object.fromEntries(rows.slice(at, at + PART_MAX)), gone: [] });
    }
  };
  response.writeHead(200, { 'content-type': 'text/event-stream' });
  send({ event: 'hello', node: id(0), web: 'large', at_ms: Date.now() });
  for (const view of views) sendRows(view, VIEWS[view.split(' ')[0]]?.() ?? [], true);
  const topics = views.find((view) => view.startsWith('topics'));
  let second = 0;
  const timer = setInterval(() => topics && sendRows(topics, changed((second += 1)), false), 1000);
  response.on('close', () => clearInterval(timer));
}

/**
 * Starts a proxy for a node's console that substitutes the generated tables, and returns its address.
 * @param {import('./mesh.js').Node} node
 */
export async function serveLarge(node) {
  const server = createServer((asked, response) => {
    const url = new URL(asked.url ?? '', 'http://localhost');
    if (url.pathname === '/v1/live') return live(url.searchParams.getAll('view'), response);
    const passed = request({ socketPath: node.socket, method: asked.method, path: asked.url, headers: { connection: 'close' } }, (answer) => {
      response.writeHead(answer.statusCode ?? 502, answer.headers);
      answer.pipe(response);
    });
    passed.on('error', () => response.destroy());
    asked.pipe(passed);
  });
  await new Promise((listening) => server.listen(0, '127.0.0.1', () => listening(null)));
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  return { address: `http://127.0.0.1:${port}/`, close: () => server.closeAllConnections() ?? server.close() };
}
