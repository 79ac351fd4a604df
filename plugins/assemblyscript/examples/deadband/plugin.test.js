import assert from 'node:assert/strict';
import { test } from 'node:test';

import { TestNode } from '../../sdk/testing.js';

const MODULE = 'build/deadband.wasm';

test('small changes are dropped until they add up', () => {
  const node = new TestNode(MODULE, { settings: { band: '0.5' } });
  const outputs = ['20', '20.25', '20.5', '20.25', '19'].flatMap((value) => node.message('t', value));
  assert.deepEqual(outputs.map((output) => output.payload), ['20', '20.5', '19']);
});

test('topics are independent and keep their spelling', () => {
  const node = new TestNode(MODULE);
  const outputs = ['a', 'b/v1.0', 'a'].flatMap((topic) => node.message(topic, '20'));
  assert.deepEqual(outputs.map((output) => output.topic), ['filtered.a', 'filtered/b/v1.0']);
});

test('only finite numbers are accepted', () => {
  const node = new TestNode(MODULE);
  for (const payload of ['20', ' -1.5\n', '+.5', '3.', '1e3', '2E-2']) {
    assert.equal(node.message('t', payload).length, 1, payload);
  }
  for (const payload of ['', '.', '-', 'warm', '20 °C', '1,5', '1.2.3', '1e', 'e1', '1e999', 'NaN', 'Infinity']) {
    assert.throws(() => node.message('t', payload), /expected a number/, payload);
  }
});

test('an invalid band fails the start', () => {
  for (const band of ['wide', '-1', '']) {
    assert.throws(() => new TestNode(MODULE, { settings: { band } }), /band/);
  }
});
