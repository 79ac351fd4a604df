// Test data for every page, including malicious content.

import { writeFileSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';

import { until } from './mesh.js';

/** @typedef {import('./mesh.js').Mesh} Mesh */

/** Executes a script if it is ever parsed as HTML. */
export const MARKUP = '<img src=x onerror="alert(1)"><script>alert(2)</script><b id=injected>bold</b>';

/** Control characters, a terminal escape sequence and a right-to-left override. */
export const CONTROLS = 'a\u0007b\u001b[31mc\u202ed';

const json = (/** @type {unknown} */ payload) => ({ encoding: 'json', payload });
const text = (/** @type {string} */ payload) => ({ encoding: 'text', payload });

/** Returns the canonical spelling of a topic level. @param {string} level */
export const escaped = (level) => level.replace(/[^a-z0-9]/giu, (character) => Buffer.from(character).toString('hex').replace(/../g, '-_$&'));

/** Start arguments of each node. */
export const NODES = { kitchen: [], cellar: ['--realm', 'default', '--realm', 'garden'], attic: [] };

/**
 * Connects an MQTT client that stays connected until the node stops or disconnects it.
 * @param {import('./mesh.js').Node} node
 * @param {string} name
 * @param {string} [filter] a short topic filter to subscribe to at QoS 1
 * @param {string} [will] the topic of a retained will at QoS 1
 */
export async function connectClient(node, name, filter, will) {
  const { socket, exchange } = await dial(node);
  await exchange(0x10, connectBody(will ? 0x2e : 0x02, will ? [name, will, 'gone'] : [name]));
  if (filter) await exchange(0x82, [0, 1, ...string(filter), 1]);
  return socket;
}

/**
 * Connects an MQTT client with a password. It publishes at QoS 1.
 * @param {import('./mesh.js').Node} node
 * @param {string} name
 * @param {string} user
 * @param {string} password
 */
export async function signIn(node, name, user, password) {
  const { exchange } = await dial(node);
  const answer = await exchange(0x10, connectBody(0xc2, [name, user, password]));
  const publish = (/** @type {string} */ topic, /** @type {string} */ payload) => exchange(0x32, [...string(topic), 0, 1, ...Buffer.from(payload)]);
  return { isAccepted: answer[3] === 0, publish };
}

/** @param {string} value */
const string = (value) => [0, Buffer.byteLength(value), ...Buffer.from(value)];

/** Returns an MQTT 3.1.1 CONNECT with a keep-alive of 600 s. @param {number} flags @param {string[]} fields */
const connectBody = (flags, fields) => [...string('MQTT'), 4, flags, 0x02, 0x58, ...fields.flatMap(string)];

/** Opens a connection to the node's MQTT port, for packets of less than 128 bytes. @param {import('./mesh.js').Node} node */
async function dial(node) {
  if (!(await node.get('/v1/status')).doors) await node.ask('PUT', '/v1/config/gateway.mqtt', { value: '127.0.0.1:0' });
  const [{ addr }] = (await node.get('/v1/status')).doors;
  const socket = connect(Number(addr.split(':')[1]), '127.0.0.1');
  /** @type {(type: number, body: number[]) => Promise<Buffer>} */
  const exchange = (type, body) => new Promise((answered, fail) => {
    socket.once('data', answered).once('error', fail).once('close', fail).write(Buffer.from([type, body.length, ...body]));
  });
  return { socket, exchange };
}

/** @param {Mesh} mesh */
export async function fill({ nodes: [kitchen, cellar, attic] }) {
  await Promise.all([
    cellar.hold('/v1/subscribe?pattern=home.kitchen.temp'),
    cellar.hold(`/v1/subscribe?pattern=shop.orders&filter=${encodeURIComponent('json.amount > 10')}`),
    kitchen.hold('/v1/subscribe?pattern=metrics.%23'),
    cellar.serve('text.upper', (words) => words.toUpperCase(), `Turns text into capitals ${MARKUP}`),
    kitchen.serve('lights.switch', (state) => {
      if (state !== 'on' && state !== 'off') throw new Error(`there is no state ${state}`);
      return state;
    }, 'Turns the lights on or off'),
    connectClient(kitchen, `thermostat ${MARKUP}`),
    cellar.ask('PATCH', '/v1/tags', { set: { room: 'cellar', note: MARKUP } }),
    kitchen.post('/v1/publish-retained', { topic: 'home.kitchen.temperature', headers: { unit: '°C' }, ...json(21.5) }),
    kitchen.post('/v1/publish-retained', { topic: 'home.hostile', headers: { markup: MARKUP }, ...text(MARKUP + CONTROLS) }),
    kitchen.post('/v1/publish-retained', { topic: `home.${escaped(MARKUP.slice(0, 30))}`, ...text('named') }),
    kitchen.post('/v1/state/change', { name: 'home.mode', kind: 'lww', change: 'set', ...text(MARKUP) }),
    kitchen.post('/v1/state/change', { name: 'home.visitors', kind: 'counter', change: 'incr', by: 3 }),
    kitchen.post('/v1/state/change', { name: 'home.rooms', kind: 'set', change: 'add', elements: [text('kitchen'), text(MARKUP)] }),
    attic.post('/v1/state/change', { name: 'home.settings', path: ['theme'], change: 'set', ...json({ dark: true }) }),
  ]);
  await until('the group accepts commands', () => kitchen.post('/v1/logs/append', { log: 'home.history', entries: [text('the first'), text(MARKUP)] }).catch(() => null));
  await Promise.all([
    kitchen.hold(`/v1/elections/campaign?${new URLSearchParams({ name: 'heating.controller', value: MARKUP })}`),
    cellar.hold('/v1/locks/hold?name=boiler'),
  ]);
}

/** Policy of the attic node, which does not allow publishing to `secret.#`. */
const POLICY = `[everybody]
publish = ["home.#", "shop.#"]
${['subscribe', 'call', 'register', 'elect', 'lock', 'log', 'state'].map((right) => `${right} = ["#"]`).join('\n')}
`;

/** Enough data to fill a subscription's queue and the buffers between it and its reader. */
const FLOOD = { messages: 130, bytes: 50_000 };

/**
 * Sets up five of the six causes of a lost message. The test kills a node for the sixth.
 * @param {Mesh} mesh
 */
export async function injectFaults({ home, nodes: [kitchen, cellar, attic] }) {
  const policy = join(home, 'policy.toml');
  writeFileSync(policy, POLICY);
  await Promise.all([
    cellar.hold('/v1/subscribe?pattern=pumps.state&realm=garden'),
    attic.hold('/v1/subscribe?pattern=secret.door'),
    cellar.hold('/v1/subscribe?pattern=shop.slow&queue=1', undefined, true),
  ]);
  await attic.ask('PUT', '/v1/config/security.policy_file', { value: policy });
  for (let sent = 0; sent < FLOOD.messages; sent += 1) {
    await kitchen.post('/v1/publish', { topic: 'shop.slow', ...text('x'.repeat(FLOOD.bytes)) });
  }
}
