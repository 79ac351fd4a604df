// Shared state, leases, logs, streamed calls and filters.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { format } from 'node:util';

import { until } from '../../../macula-console/web/test/mesh.js';
import { client, gateway, gatewayAddress, mesh, separateNode } from './fixture.js';
import { TcpProxy } from './proxy.js';

const next = async (items) => (await items.next()).value;

async function proxied(context, options) {
  const proxy = new TcpProxy(gateway);
  context.after(() => proxy.close());
  return [await client(context, await proxy.open(), options), proxy];
}

test('a register returns each value as it was written', async (context) => {
  const register = (await client(context)).shared('register');
  for (const value of ['on', '21', 'null', '"a"', '', 21.5, null, { a: ['ü'] }, Uint8Array.of(255)]) {
    await register.set(value);
    assert.deepEqual(await register.get(), value);
  }
  assert.deepEqual([await register.delete(), await register.get()], [true, undefined]);
});

test('watches, tails and filtered subscriptions continue after a reconnection', async (context) => {
  const [gaps, amounts] = [[], []];
  const [home, proxy] = await proxied(context, { onGap: (gap) => gaps.push(gap) });
  const other = await client(context);
  const stopped = new AbortController();
  await assert.rejects(home.subscribe('sales', () => {}, { filter: 'json.amount >' }), { code: 'invalid' });
  await home.subscribe('sales', ({ content }) => amounts.push(content.amount), { filter: 'json.amount > 10' });
  const [values, entries] = [home.shared('visits').watch({ signal: stopped.signal }), home.log('visits').tail()];
  for (const count of [1, 2]) {
    await other.shared('visits').increment();
    await other.log('visits').append(count);
    proxy.restore();
    assert.deepEqual([await next(values), (await next(entries)).content], [count, count]);
    await until('the subscription is active', () => gaps.length === count - 1);
    for (const amount of [count, 100 * count]) await other.publish('sales', { amount });
    await until('the large amount arrives', () => amounts.includes(100 * count));
    proxy.cut();
  }
  assert.deepEqual(amounts, [100, 200]);
  const [aborted, ended] = [values.next(), entries.next()];
  stopped.abort();
  await assert.rejects(aborted, { name: 'AbortError' });
  home.close();
  assert.ok((await ended).done);
});

test('a disconnected leader stops before the next one starts, and is fenced off', async (context) => {
  const [home, proxy] = await proxied(context);
  const other = await client(context);
  let first;
  const lead = (lease) => sleep(60_000, null, { signal: (first = lease).signal });
  const lost = assert.rejects(home.election('pump').campaign('home', lead, { ttlMs: 3_000 }), { code: 'lease_lost' });
  await until('the first client leads', () => first);
  assert.equal((await next(other.election('pump').observe())).value, 'home');
  proxy.cut();
  await other.election('pump').campaign('other', async ({ token }) => {
    assert.ok(first.signal.aborted && token > first.token);
    await other.log('pump').append('on', { token });
    await assert.rejects(other.log('pump').append('off', { token: first.token }), { code: 'conflict' });
  });
  await lost;
});

test('a lock is renewed while its holder runs, and lost when that pauses', async (context) => {
  const home = await client(context);
  const work = async (lease) => {
    await Promise.race([sleep(4_000), once(lease.signal, 'abort')]);
    assert.ok(lease.isHeld);
    await assert.rejects(home.lock('valve', assert.fail, { timeoutMs: 0 }), { code: 'conflict' });
    await assert.rejects(home.lock('valve', assert.fail, { signal: AbortSignal.timeout(100) }), { name: 'TimeoutError' });
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3_000);
    assert.ok(!lease.isHeld);
  };
  await assert.rejects(home.lock('valve', work, { ttlMs: 3_000 }), { code: 'lease_lost' });
  assert.equal(await home.lock('valve', () => 'free'), 'free');
});

test('a call goes to the chosen node, and leaving a stream cancels it', async (context) => {
  const [kitchen, attic] = [await client(context), await client(context, `ws://${await gatewayAddress(mesh.nodes[1])}`)];
  let cancelled;
  await kitchen.serve('where', () => 'kitchen');
  await attic.serve('where', async (_, { progress, signal }) => {
    cancelled = once(signal, 'abort');
    await progress('attic');
    await cancelled;
  });
  assert.equal(await attic.call('where', null, { node: 'kitchen' }), 'kitchen');
  const parts = kitchen.callStream('where', null, { node: 'attic' });
  assert.equal(await next(parts), 'attic');
  await parts.return();
  await cancelled;
});

test('a durable message has its time of publication', async (context) => {
  const home = await client(context);
  const messages = [];
  await home.subscribe('timed', (message) => messages.push(message), { durable: 'timed', filter: 'json.n > 1' });
  const before = Date.now();
  for (const n of [1, 2]) await home.publish('timed', { n }, { acknowledged: true });
  const { content, time } = await until('the message arrives', () => messages[0]);
  assert.deepEqual(content, { n: 2 });
  assert.ok(before - 100 <= time && time <= Date.now() + 100);
});

test('a history accepts dates from 1970, ages and Unix times', async (context) => {
  const home = await client(context);
  await mesh.nodes[0].run('log', 'capture', 'levels', 'tank');
  await home.publish('tank', 'full');
  await next(home.log('levels').tail());
  for (const since of [new Date('1970-01-02'), new Date('1971-01-01'), '1h', Date.now() - 3_600_000]) {
    assert.equal((await next(home.log('levels').history('tank', { since })))?.content, 'full', String(since));
  }
});

test('the examples of the README print what their comments say', async (context) => {
  const node = await separateNode(context);
  const home = await client(context, `ws://${await gatewayAddress(node)}`);
  await node.run('log', 'capture', 'readings', 'meter.#');
  await home.publish('meter.hall', '21.5');
  await next(home.log('readings').tail());
  const [, page] = (await readFile(new URL('../README.md', import.meta.url), 'utf8')).split('## Shared state');
  const AsyncFunction = next.constructor;
  for (const [, block] of page.matchAll(/```js\n(.*?)```/gs)) {
    const printed = [];
    await new AsyncFunction('mesh', 'console', block)(home, { log: (...values) => printed.push(format(...values)) });
    assert.deepEqual(printed, [...block.matchAll(/; \/\/ (.*)/g)].flatMap(([, comment]) => comment.split(', then ')));
  }
});
