// The browser and the mesh that all tests share, and the ways into the console.

import assert from 'node:assert/strict';
import { after, before } from 'node:test';

import { openBrowser, openTab } from './browser.js';
import { Mesh } from './mesh.js';
import { fill, NODES } from './scene.js';

/** @typedef {import('playwright-core').Page} Page */

/** Routes to visit, and text that each must show for the test mesh. */
export const PAGES = /** @type {Record<string, string>} */ ({
  overview: 'kitchen',
  members: 'attic',
  sites: 'attic',
  'sites?show=map': 'members in 1 site',
  history: 'No history is kept',
  node: 'Listens on',
  topics: 'temperature',
  'topics/home.kitchen.temperature': '21.5',
  procedures: 'lights/switch',
  'procedures/text.upper': 'Turns text into capitals',
  'topics?show=durable': 'no durable subscription',
  'topics?show=subscriptions': 'home/kitchen/temp',
  plugins: 'No plugin is deployed',
  clients: 'thermostat',
  users: 'No user has a password',
  coordination: 'heating.controller',
  'coordination?show=locks': 'boiler',
  'coordination?show=logs': 'home.history',
  'coordination/log/home.history': 'the first',
  state: 'home.visitors',
  'state/home.settings': 'dark',
  'trace/publish?name=home.kitchen.temperature': 'home.kitchen.temp',
  'access?who=user:anna&right=publish&object=home.x': 'Yes',
});

/** @type {Mesh} */
export let mesh;
/** @type {import('playwright-core').Browser} */
export let browser;

before(async () => {
  [mesh, browser] = await Promise.all([Mesh.start(NODES), openBrowser()]);
  await fill(mesh);
});

after(() => Promise.all([browser?.close(), mesh?.stop()]));

/**
 * Opens the console at the URL that `macula_ctl console` prints.
 * @param {Parameters<typeof openTab>[1]} [options]
 * @param {import('./mesh.js').Node} [node] defaults to the first node
 */
export async function openConsole(options, node = mesh.nodes[0]) {
  const opened = await openTab(browser, options);
  const address = /^http\S+/m.exec(await node.run('console', '--print'));
  assert.ok(address, 'no URL was printed');
  await opened.tab.goto(address[0]);
  await opened.tab.locator('nav').waitFor({ state: 'attached' });
  return opened;
}

/** Opens the console and signs in with a viewer token. @param {import('./mesh.js').Node} node */
export async function openAsViewer(node) {
  const opened = await openTab(browser);
  const { tab } = opened;
  await tab.goto(/^http[^#\s]+/m.exec(await node.run('console', '--print'))?.[0] ?? '');
  await tab.getByLabel('Token').fill(await node.run('token', 'create', 'anna', '--role', 'viewer'));
  await tab.getByRole('button', { name: 'Sign in' }).click();
  await tab.locator('nav').waitFor();
  return opened;
}

/**
 * @param {Page} tab
 * @param {string} page
 * @param {string} [text] text to wait for; by default, any content
 */
export async function show(tab, page, text = PAGES[page]) {
  await tab.evaluate((hash) => void (location.hash = hash), `#/${page}`);
  const content = tab.locator('.page');
  await (text ? content.getByText(text) : content.locator('section, table, svg')).first().waitFor();
}
