// The SDK against the in-memory node.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { TestNode } from '../sdk/testing.js';

const MODULE = 'build/conformance.wasm';
const OPTIONS = { contentType: 'a/b', headers: { h: 'é' }, retain: true, sender: 'ada' };

test('a handler reads its input and its node', () => {
  const node = new TestNode(MODULE, { name: 'attic', settings: { s: '' }, tags: { t: '🏠' } });
  const [described] = node.message('describe', '', OPTIONS);
  assert.equal(described.payload, 'header=é setting= tag=🏠 retained=true type=a/b sender=ada node=attic');
  node.unixTimeMs = 1500;
  assert.equal(node.message('clock', '')[0].payload, '1500');
  assert.equal(node.message('time', '')[0].payload, '-1 false');
  assert.equal(node.message('time', '', { timeMs: 2 ** 41, isTimeUncertain: true })[0].payload, `${2 ** 41} true`);
});

test('a copy of the input can be amended', () => {
  const node = new TestNode(MODULE);
  const amended = { topic: 'out', payload: 'new', contentType: 'a/b', headers: { h: 'é', added: '2' } };
  assert.deepEqual(node.message('amend', 'old', OPTIONS), [amended]);
});

test('long text and binary payloads are unchanged', () => {
  const node = new TestNode(MODULE);
  const bytes = Buffer.from(Array.from({ length: 100_000 }, (_, index) => index % 256));
  for (const procedure of ['x'.repeat(1024), 'x'.repeat(1025), '€'.repeat(1000)]) {
    const { reply, outputs } = node.call(procedure, bytes);
    assert.deepEqual(reply.bytes, bytes);
    assert.deepEqual(outputs, [{ topic: 'called', payload: procedure }]);
  }
});

test('an error or a throw discards changes to the state', () => {
  const node = new TestNode(MODULE);
  node.message('store', 'first');
  assert.throws(() => node.message('store', 'fail'), { message: 'failed on request' });
  assert.throws(() => node.message('store', 'crash'), /crashed on request at conformance\/plugin\.ts:\d\d$/);
  assert.equal(node.tick()[0].payload, 'first');
  node.message('store', 'remove');
  assert.equal(node.tick()[0].payload, 'nothing');
});

test('validation and start report their errors', () => {
  const node = new TestNode(MODULE);
  node.validate('t', 'good');
  assert.throws(() => node.validate('t', 'bad'), { message: 'not good' });
  assert.throws(() => new TestNode(MODULE, { settings: { refuse: 'no' } }), { message: 'no' });
});

test('trace and Math.random work without JavaScript', () => {
  const nodes = [new TestNode(MODULE), new TestNode(MODULE)];
  const [first, second] = nodes.map((node) => node.message('builtins', '')[0].payload);
  assert.notEqual(first, second);
  assert.deepEqual(nodes[0].log, [{ level: 'debug', text: 'traced 1.0, 2.5' }]);
});
