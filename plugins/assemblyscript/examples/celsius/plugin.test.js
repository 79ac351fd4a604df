import assert from 'node:assert/strict';
import { test } from 'node:test';

import { TestNode } from '../../sdk/testing.js';

const MODULE = 'build/celsius.wasm';

test('a number is converted', () => {
  const node = new TestNode(MODULE);
  assert.deepEqual(node.message('raw.t', '70.2'), [{ topic: 'celsius.t', payload: '21.2' }]);
  assert.deepEqual(node.message('raw/v1.0', '31.99\n'), [{ topic: 'celsius/v1.0', payload: '0.0' }]);
});

test('other input is an error', () => {
  const node = new TestNode(MODULE);
  assert.throws(() => node.message('raw.t', 'warm'), /expected a number/);
  assert.throws(() => node.message('rawhide.t', '70.2'), /expected a topic below `raw`/);
});
