// Tests against a scripted gateway with a mocked watchdog timer: slow connections, silent gateways and gaps.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as settled } from 'node:timers/promises';

import { connect } from '../macula.js';

/** Returns a gateway that responds only to the requests in `answers`, and a promise of its client. */
function scripted(context, answers, options = {}) {
  context.mock.timers.enable({ apis: ['setInterval'] });
  const gateway = {
    answers,
    requests: [],
    send: (message) => gateway.socket.onmessage({ data: JSON.stringify(message) }),
    sendPart: (text) => gateway.socket.onmessage({ data: new TextEncoder().encode(text).buffer }),
    /** Advances time in steps of 5 s, calling `each` after every step. */
    async pass(seconds, each = () => {}) {
      for (let passed = 0; passed < seconds; passed += 5) {
        context.mock.timers.tick(5_000);
        await settled();
        each();
      }
    },
  };
  class WebSocket {
    readyState = 1;

    constructor() {
      gateway.socket = this;
      queueMicrotask(() => this.onopen());
    }

    send(text) {
      const request = JSON.parse(text);
      gateway.requests.push(request);
      const ok = gateway.answers[request.do]?.(request);
      if (ok) queueMicrotask(() => gateway.send({ id: request.id, ok }));
    }

    close() {
      this.readyState = 3;
    }
  }
  const connecting = connect('ws://127.0.0.1:8081', { WebSocket, ...options });
  connecting.then((mesh) => context.after(() => mesh.close())).catch(() => {});
  return [gateway, connecting];
}

const hello = () => ({ session: 'first', resumed: false });
const done = () => ({});

/** Returns an object that records the promise's value or error once it settles. */
function watched(promise) {
  const outcome = {};
  promise.then((value) => (outcome.value = value)).catch((error) => (outcome.error = error));
  return outcome;
}

const reconnected = (mesh) => new Promise((resolve) => mesh.addEventListener('change', () => mesh.state === 'open' && resolve()));

test('a slow download completes and a later stall is detected', async (context) => {
  const [gateway, connecting] = scripted(context, { hello, subscribe: done });
  const mesh = await connecting;
  const contents = [];
  await mesh.subscribe('picture', ({ content }) => contents.push(content));
  const published = watched(mesh.publish('other', 1));
  gateway.sendPart(`{"message":{"number":1,"subscriptions":[${gateway.requests[1].id}],"topic":"picture","payload":"`);
  await gateway.pass(300, () => gateway.sendPart('ü'.repeat(10_000)));
  gateway.socket.onmessage({ data: '"}}' });
  assert.deepEqual([contents, published], [['ü'.repeat(600_000)], {}]);
  await gateway.pass(30);
  assert.equal(published.error.code, 'unreachable');
  assert.equal(mesh.state, 'connecting');
});

test('a slow upload completes', async (context) => {
  const [gateway, connecting] = scripted(context, { hello });
  const published = watched((await connecting).publish('picture', 'x'.repeat(1_000_000)));
  await gateway.pass(300, () => gateway.sendPart(''));
  gateway.send({ id: gateway.requests[1].id, ok: { reached: 1 } });
  await settled();
  assert.deepEqual(published, { value: { reached: 1 } });
});

test('sign-in times out even if the gateway sends other messages', async (context) => {
  const [gateway, connecting] = scripted(context, {});
  const connected = watched(connecting);
  await gateway.pass(15, () => gateway.send({}));
  assert.equal(connected.error.code, 'unreachable');
});

test('connecting to a server that is not a gateway fails', async (context) => {
  const [gateway, connecting] = scripted(context, {});
  gateway.socket.onmessage({ data: '<html>' });
  await assert.rejects(connecting, /does not speak the gateway protocol/);
});

for (const [what, answers, code] of [['nothing', { hello }, 'unreachable'], ['only pings', { hello, ping: done }, 'timeout']]) {
  test(`requests fail if the gateway is alive and answers ${what}`, async (context) => {
    const [gateway, connecting] = scripted(context, answers);
    const mesh = await connecting;
    const outcomes = [mesh.publish('a', 1), mesh.call('b', 1, { timeoutMs: 1_000 })].map(watched);
    await gateway.pass(45, () => gateway.sendPart(''));
    assert.deepEqual(outcomes.map(({ error }) => error?.code), [code, code]);
  });
}

for (const [what, answers, code] of [['silent', { hello, lock: () => ({ token: '1.1' }), call_stream: done }, 'timeout'], ['away', { hello }, 'unreachable']]) {
  test(`timeouts hold if the gateway is ${what}`, { timeout: 8_000 }, async (context) => {
    const [gateway, connecting] = scripted(context, answers);
    const mesh = await connecting;
    if (what === 'away') {
      gateway.answers = {};
      gateway.socket.onclose({ code: 1006, reason: '' });
    }
    const options = { timeoutMs: 10 };
    const requests = [mesh.call('a', 1, options), mesh.callStream('a', 1, options).next(), mesh.lock('a', assert.fail, options), mesh.election('a').campaign(1, assert.fail, options)];
    await Promise.all(requests.map((request) => assert.rejects(request, { code })));
    assert.equal(gateway.requests.some((request) => request.do === 'release'), what === 'silent');
  });
}

test('a history fails if unread entries are deleted', async (context) => {
  const pages = ({ from }) => ({ entries: [], first: from && 30, next: from ? 60 : 2, end: 60 });
  const [, connecting] = scripted(context, { hello, read_log: pages });
  await assert.rejects((await connecting).log('a').history().next(), { code: 'not_found' });
});

test('invalid arguments and calls after close are rejected immediately', async (context) => {
  const [, connecting] = scripted(context, { hello, subscribe: done });
  const mesh = await connecting;
  await mesh.subscribe('a', done);
  const refused = [
    mesh.call('a', 1, { timeoutMs: NaN }),
    mesh.publish('a', 1, { lifetimeMs: Infinity }),
    mesh.publish('a', 'x'.repeat(9_000_000)),
    mesh.serve('a', done, { concurrency: 0 }),
    mesh.serve('a', done, { concurrency: NaN }),
    mesh.subscribe('a'),
  ];
  await Promise.all(refused.map((promise) => assert.rejects(promise, { code: 'invalid' })));
  await assert.rejects(connect('ws://anna:secret@127.0.0.1:80811', { WebSocket: class {} }), (error) => !JSON.stringify([error, error.message]).includes('secret'));
  mesh.close();
  const late = [mesh.publish('a'), mesh.call('a'), mesh.serve('a', done), mesh.subscribe('a', done)];
  await Promise.all(late.map((promise) => assert.rejects(promise, { code: 'unreachable' })));
});

test('an oversized message is rejected with the limit in bytes', async (context) => {
  const mesh = await scripted(context, { hello, publish: done })[1];
  await mesh.publish('a', 'x'.repeat(8_000_000));
  for (const content of ['x'.repeat(9_000_000), '€'.repeat(3_000_000)]) {
    await assert.rejects(mesh.publish('a', content), { code: 'invalid', message: /the limit is 8 MiB/ });
  }
});

test('a gateway can announce a higher size limit', async (context) => {
  const welcome = () => ({ session: 'first', resumed: false, message_bytes_max: 16 * 1024 * 1024 });
  const mesh = await scripted(context, { hello: welcome, publish: done })[1];
  await mesh.publish('a', 'x'.repeat(9_000_000));
  await assert.rejects(mesh.publish('a', 'x'.repeat(17_000_000)), { code: 'invalid', message: /the limit is 16 MiB/ });
});

test('each gap is reported once, even before the first message or if resubscribing is interrupted', async (context) => {
  const gaps = [];
  const [gateway, connecting] = scripted(context, { hello, subscribe: done }, { onGap: ({ lost }) => gaps.push(lost) });
  const mesh = await connecting;
  await mesh.subscribe('a', done);
  gateway.send({ lost: 3, total: 3 });

  // The report of two more dropped messages is lost with the connection.
  gateway.answers.hello = () => ({ session: 'first', resumed: true, lost_total: 5 });
  gateway.socket.onclose({ code: 1006 });
  await reconnected(mesh);
  gateway.send({ lost: 2, total: 5 });

  gateway.answers.hello = ({ resume }) => ({ session: 'second', resumed: resume.session === 'second' });
  gateway.answers.subscribe = () => {
    gateway.answers.subscribe = done;
    queueMicrotask(() => gateway.socket.onclose({ code: 1006 }));
  };
  gateway.socket.onclose({ code: 1006 });
  await reconnected(mesh);
  assert.deepEqual(gaps, [3, 2, null]);
  assert.deepEqual(gateway.requests.slice(-4).map((request) => request.do), ['hello', 'subscribe', 'hello', 'subscribe']);
});

test('onEnd receives the error when the gateway ends a subscription', async (context) => {
  const [gateway, connecting] = scripted(context, { hello, subscribe: done });
  const codes = [];
  await (await connecting).subscribe('a', done, { onEnd: ({ code }) => codes.push(code) });
  gateway.send({ unsubscribed: { subscription: gateway.requests[1].id, pattern: 'a', error: { code: 'forbidden', message: 'no' } } });
  assert.deepEqual(codes, ['forbidden']);
});
