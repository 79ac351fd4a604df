// Simulates a web page that watches the house and toggles a light. Prints one JSON object per line.
// Usage: node browser.js NAME ADDRESS

import { createRequire } from 'node:module';

import { connect } from '../../clients/js/macula.js';

const { WebSocket } = createRequire(new URL('../../clients/js/', import.meta.url))('ws');
const SWITCHED_EVERY_MS = 3000;

const [name, address] = process.argv.slice(2);
const topic = `home.lights.${name}`;
const report = (line) => console.log(JSON.stringify(line));

const mesh = await connect(address, { WebSocket });
mesh.addEventListener('change', () => report({ state: mesh.state }));
await mesh.subscribe('home.#', ({ topic, content }) => report({ topic, content }));
report({ state: 'open' });

for (let number = 1; ; number++) {
  await new Promise((resolve) => setTimeout(resolve, SWITCHED_EVERY_MS));
  const content = `${name} 1 ${number}`;
  report({ sent: content, topic });
  // A failed publish may or may not have arrived, so it is not recorded as acknowledged.
  const { missed } = await mesh.publish(topic, content, { acknowledged: true }).catch(() => ({ missed: 1 }));
  if (!missed) report({ acknowledged: content, topic });
}
