// Tests of the client against real nodes. The imports add the other tests.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { WebSocket } from 'ws';

import { until } from '../../../macula-console/web/test/mesh.js';
import { connect } from '../macula.js';
import './faults.js';
import { client, gateway, mesh, openPage } from './fixture.js';
import './graphql/clients.js';
import './graphql/conformance.js';
import './graphql/example.js';
import './platform.js';
import { TcpProxy } from './proxy.js';

test('messages flow between nodes and clients in both directions', async (context) => {
  const [kitchen, attic] = mesh.nodes;
  const home = await client(context);
  const messages = [];
  await home.subscribe('home.#', (message) => messages.push(message));
  await attic.run('publish', 'home.door', '{"open":true}', '--header', 'by=anna');
  await until('the message arrives', () => messages.length === 1);
  assert.deepEqual(messages[0], { topic: 'home.door', content: { open: true }, contentType: undefined, headers: { by: 'anna' }, isRetained: false });

  const bytes = Uint8Array.from({ length: 256 }, (_, byte) => byte);
  for (const content of ['on', 21.5, [null, 'ü'], bytes, undefined]) await home.publish('home.light', content, { acknowledged: true });
  await until('all messages arrive', () => messages.length === 6);
  assert.deepEqual(messages.slice(1).map(({ content }) => content), ['on', 21.5, [null, 'ü'], bytes, '']);

  await home.publish('home.heating', 'off', { retained: true });
  assert.match(await kitchen.run('retained', 'home.#'), /home\.heating.*off/);
});

test('the largest message can be sent and received', async (context) => {
  const home = await client(context);
  const contents = [];
  await home.subscribe('large', ({ content }) => contents.push(content));
  const large = '\ufeff😀'.repeat(149_000);
  await home.publish('large', large);
  await until('the message arrives', () => contents.length === 1);
  assert.ok(contents[0] === large);
});

test('each listener gets its own retained values and unsubscribes independently', async (context) => {
  const home = await client(context);
  await home.publish('rooms.attic', 'cold', { retained: true });
  const [first, second] = [[], []];
  const stop = await home.subscribe('rooms.*', ({ content }) => first.push(content), { retained: true });
  await until('the first listener has the value', () => first.length === 1);
  await home.subscribe('rooms.*', ({ content }) => second.push(content), { retained: true });
  await until('the second listener has the value', () => second.length === 1);
  await stop();
  await home.publish('rooms.attic', 'warm');
  await until('the message arrives', () => second.length === 2);
  assert.deepEqual([first, second], [['cold'], ['cold', 'warm']]);
});

test('two spellings of a pattern share one subscription', async (context) => {
  const home = await client(context);
  const topics = [];
  await home.subscribe('Küche.*', ({ topic }) => topics.push(topic));
  const stop = await home.subscribe('Küche/+', () => {});
  await stop();
  await home.publish('Küche/Licht 1', 'on');
  await until('the message arrives', () => topics.length === 1);
  assert.deepEqual(topics, ['Küche.Licht 1']);
});

test('clients and nodes call each other', async (context) => {
  const [home, other] = [await client(context), await client(context)];
  const stopped = Promise.withResolvers?.() ?? deferred();
  await home.serve('math.add', ([a, b]) => a + b);
  await home.serve('math.wait', (_, { signal }) => new Promise(() => signal.addEventListener('abort', stopped.resolve)));
  await home.serve('math.fail', () => {
    throw new Error('out of numbers');
  });
  assert.equal(await other.call('math.add', [1, 2]), 3);
  assert.equal(await mesh.nodes[1].run('call', 'math.add', '[20, 22]'), '42');
  await assert.rejects(other.call('math.fail'), { code: 'handler', message: /out of numbers/ });
  await assert.rejects(other.call('no.such'), { code: 'not_found' });
  await assert.rejects(other.call('math.wait', null, { signal: AbortSignal.timeout(100) }), { name: 'TimeoutError' });
  await stopped.promise;
});

test('concurrency is limited and unserializable results are handler errors', async (context) => {
  const [home, other] = [await client(context), await client(context)];
  let [busy, most] = [0, 0];
  const work = async (number) => {
    most = Math.max(most, ++busy);
    await new Promise((resolve) => setTimeout(resolve, 20));
    busy--;
    return number;
  };
  await home.serve('work.slow', work, { concurrency: 2 });
  await home.serve('work.odd', () => 1n);
  const numbers = [0, 1, 2, 3, 4, 5];
  assert.deepEqual(await Promise.all(numbers.map((number) => other.call('work.slow', number))), numbers);
  assert.equal(most, 2);
  await assert.rejects(other.call('work.odd'), { code: 'handler', message: /BigInt/ });
});

test('the session resumes after a lost connection', async (context) => {
  const proxy = new TcpProxy(gateway);
  context.after(() => proxy.close());
  const home = await client(context, await proxy.open());
  const numbers = [];
  await home.subscribe('count', async ({ content }) => numbers.push(content));
  await home.serve('count.last', () => numbers.at(-1));
  const other = await client(context);
  const publish = async (from, to) => {
    for (let number = from; number < to; number++) await other.publish('count', number);
  };
  await publish(0, 20);
  proxy.cut();
  await until('the client disconnects', () => home.state === 'connecting');
  await publish(20, 40);
  proxy.restore();
  await publish(40, 60);
  await until('all numbers arrive', () => numbers.length >= 60);
  assert.deepEqual(numbers, Array.from({ length: 60 }, (_, n) => n));
  assert.equal(await home.call('count.last'), 59);
});

test('requests made while disconnected wait for the reconnection', async (context) => {
  const proxy = new TcpProxy(gateway);
  context.after(() => proxy.close());
  const home = await client(context, await proxy.open());
  const [numbers, late] = [[], []];
  await home.subscribe('break', ({ content }) => numbers.push(content));
  proxy.cut();
  const subscribed = home.subscribe('break.late', ({ content }) => late.push(content));
  const served = home.serve('break.add', ([a, b]) => a + b);
  await until('the client disconnects', () => home.state === 'connecting');
  // Exceeds the number of event listeners at which Node.js warns.
  const sent = Array.from({ length: 20 }, (_, number) => home.publish('break', number));
  proxy.restore();
  await Promise.all([...sent, subscribed, served]);
  const other = await client(context);
  await other.publish('break.late', 'on');
  assert.equal(await other.call('break.add', [1, 2]), 3);
  await until('all messages arrive', () => numbers.length >= 20 && late.length);
  assert.deepEqual([numbers, late], [Array.from({ length: 20 }, (_, n) => n), ['on']]);
});

test('a wrong address or password fails immediately', async () => {
  await mesh.nodes[0].ask('PUT', '/v1/users', { name: 'anna', password: 'secret' });
  await assert.rejects(connect('ws://127.0.0.1:1', { WebSocket }), { code: 'unreachable' });
  await assert.rejects(connect(`ws://${gateway}`, { WebSocket, user: 'anna', password: 'wrong' }), { code: 'forbidden' });
});

test('a durable subscription delivers each message once across absences', async (context) => {
  const publisher = await client(context);
  const publish = (content) => publisher.publish('meter.kitchen', content, { acknowledged: true });
  const proxy = new TcpProxy(gateway);
  context.after(() => proxy.close());
  const received = [];
  const listener = ({ sequence, content }) => received.push([sequence, content]);
  const first = await client(context, await proxy.open());
  const stop = await first.subscribe('meter.#', listener, { durable: 'archive' });
  await publish('a');
  await until('the first message arrives', () => received.length === 1);
  proxy.cut();
  await publish('b');
  proxy.restore();
  await until('the client resumes', () => received.length === 2 && first.state === 'open');
  await stop();
  await publish('c');

  const failed = deferred();
  await first.subscribe('meter.#', () => Promise.reject(new Error('disk full')), { durable: 'archive', onEnd: failed.resolve });
  assert.match((await failed.promise).message, /disk full/);
  const takenOver = deferred();
  const second = await client(context);
  await second.subscribe('meter.#', listener, { durable: 'archive', onEnd: takenOver.resolve });
  await until('the failed message is delivered again', () => received.length === 3);
  assert.deepEqual(received, [[1, 'a'], [2, 'b'], [3, 'c']]);

  await publisher.subscribe('meter.#', () => {}, { durable: 'archive' });
  assert.match((await takenOver.promise).message, /taken over/);
  assert.deepEqual([await publisher.deleteDurable('archive'), await publisher.deleteDurable('archive')], [true, false]);
});

test('removing the user ends the client and its subscriptions', async (context) => {
  const [kitchen] = mesh.nodes;
  await kitchen.ask('PUT', '/v1/users', { name: 'ben', password: 'secret' });
  const ben = await client(context, undefined, { user: 'ben', password: 'secret' });
  let ended;
  await ben.subscribe('home.#', () => {}, { onEnd: (error) => (ended = error) });
  await kitchen.run('user', 'remove', 'ben');
  await until('the subscription ends', () => ended);
  assert.deepEqual([ended.code, ended.message, ben.state], ['forbidden', 'the user was removed', 'closed']);
});

test('the dashboard shows retained and new messages as text', async (context) => {
  const [kitchen] = mesh.nodes;
  await kitchen.run('publish', 'home.name', '<b>Anna</b>', '--retain');
  const tab = await openPage(context, `example/dashboard.html?gateway=ws://${gateway}`);
  await tab.getByRole('row', { name: 'home.name <b>Anna</b>' }).waitFor();
  await tab.getByRole('textbox', { name: 'Message' }).fill('off');
  await tab.getByRole('button', { name: 'Publish' }).click();
  await tab.getByRole('row', { name: 'home.light off' }).waitFor();
  assert.match(await kitchen.run('retained', 'home.light'), /off/);
});

function deferred() {
  let resolve;
  const promise = new Promise((settle) => (resolve = settle));
  return { promise, resolve };
}
