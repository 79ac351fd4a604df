// End-to-end tests of the web console, using a real browser and real nodes.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { checkAccessibility, openBrowser, openTab, PHONE, reach, saveScreenshot } from './browser.js';
import { Mesh, until } from './mesh.js';
import { CONTROLS, fill, injectFaults, MARKUP, NODES } from './scene.js';

/** @typedef {import('playwright-core').Page} Page */

/** Routes to visit, and text that each must show for the test mesh. */
const PAGES = /** @type {Record<string, string>} */ ({
  overview: 'kitchen',
  members: 'attic',
  topics: 'home.kitchen.temperature',
  'topics/home.kitchen.temperature': '21.5',
  procedures: 'lights.switch',
  'procedures/text.upper': 'Turns text into capitals',
  'topics?show=subscriptions': 'home.kitchen.temp',
  clients: 'thermostat',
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
let mesh;
/** @type {import('playwright-core').Browser} */
let browser;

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
async function openConsole(options, node = mesh.nodes[0]) {
  const opened = await openTab(browser, options);
  const address = /^http\S+/m.exec(await node.run('console', '--print'));
  assert.ok(address, 'no URL was printed');
  await opened.tab.goto(address[0]);
  await opened.tab.locator('nav').waitFor({ state: 'attached' });
  return opened;
}

/**
 * @param {Page} tab
 * @param {string} page
 * @param {string} [text] text to wait for; by default, any content
 */
async function show(tab, page, text = PAGES[page]) {
  await tab.evaluate((hash) => void (location.hash = hash), `#/${page}`);
  const content = tab.locator('.page');
  await (text ? content.getByText(text) : content.locator('section, table, svg')).first().waitFor();
}

for (const [name, options] of Object.entries({ 'on a wide screen': { colorScheme: 'light' }, 'in dark mode on a phone': { colorScheme: 'dark', viewport: PHONE } })) {
  test(`every page is accessible ${name}`, async () => {
    const { tab, faults, close } = await openConsole(/** @type {any} */ (options));
    const listed = await tab.locator('nav ul a').evaluateAll((links) => links.map((link) => link.getAttribute('href')?.slice(2) ?? ''));
    assert.ok(listed.length >= 8, `too few menu entries: ${listed}`);
    for (const page of new Set([...listed, ...Object.keys(PAGES)])) {
      await show(tab, page);
      await checkAccessibility(tab, `${page.replace(/\W+/g, '-')}-${options.colorScheme}`);
    }
    assert.deepEqual(faults, []);
    await close();
  });
}

test('user content is displayed and never executed', async () => {
  const { tab, faults, close } = await openConsole();
  for (const page of ['members', 'topics', 'topics/home.hostile', 'procedures/text.upper', 'clients', 'coordination', 'coordination/log/home.history', 'state', 'state/home.mode', 'state/home.rooms']) {
    await show(tab, page, '<img src=x onerror=');
    assert.equal(await tab.locator('img, iframe, object, embed, #injected, script:not([src]):not([type])').count(), 0, page);
  }
  await show(tab, 'topics/home.hostile', MARKUP);
  const shown = await tab.locator('tbody').innerText();
  for (const character of CONTROLS.replace(/[\w[]/g, '')) assert.ok(!shown.includes(character), `control character ${character.codePointAt(0)} is not escaped`);
  assert.deepEqual(faults, []);
  await close();
});

test('messages can be published and read using only the keyboard', async () => {
  const { tab, faults, close } = await openConsole();
  await reach(tab, 'Topics');
  await tab.keyboard.press('Enter');
  await tab.locator('tbody').getByText('home.kitchen.temperature').first().waitFor();
  await reach(tab, 'home.kitchen.temperature');
  await tab.keyboard.press('Enter');
  await tab.locator('main').getByText('21.5').first().waitFor();
  await reach(tab, 'Publish here');
  await tab.keyboard.press('Enter');
  await reach(tab, 'Content');
  await tab.keyboard.type('22.75');
  await tab.keyboard.press('Control+Enter');
  await tab.getByText(/^Sent to /).waitFor();
  await tab.locator('tbody').getByText('22.75').waitFor();
  assert.deepEqual(faults, []);
  await close();
});

test('calling a procedure shows its result or error message', async () => {
  const { tab, close } = await openConsole();
  await show(tab, 'procedures/lights.switch', 'Turns the lights on or off');
  const answer = tab.locator('form .answer');
  await tab.getByLabel('Arguments').fill('on');
  await tab.getByRole('button', { name: 'Call' }).click();
  await answer.getByText('Answered').waitFor();
  await tab.getByLabel('Arguments').fill('dim');
  await tab.getByRole('button', { name: 'Call' }).click();
  await answer.getByText('there is no state dim').waitFor();
  await close();
});

test('shared state and logs can be edited from their pages', async () => {
  const { tab, close } = await openConsole();
  const press = (/** @type {string} */ name) => tab.getByRole('button', { name, exact: true }).click();
  await show(tab, 'state', 'New object');
  await tab.getByText('New object').click();
  await tab.getByLabel('Name', { exact: true }).fill('home.guests');
  await tab.getByLabel('Kind').selectOption('set');
  await tab.getByLabel('First value').fill('ada');
  await press('Create');
  await tab.getByLabel('Element').fill('bob');
  await press('Add');
  await tab.locator('.elements').getByText('bob').waitFor();
  await press('Remove ada');
  await tab.locator('.elements').getByText('ada').waitFor({ state: 'detached' });
  await tab.getByText('Delete', { exact: true }).click();
  await press('Delete on all nodes');
  await tab.getByRole('heading', { name: 'Shared state' }).waitFor();
  await show(tab, 'coordination/log/home.history');
  await tab.getByText('Append an entry').click();
  await tab.getByLabel('Entry').fill('the last');
  await press('Append');
  await tab.locator('tbody').getByText('the last').waitFor();
  await close();
});

test('ages are correct despite browser clock skew', async () => {
  const { tab, close } = await openConsole();
  await tab.addInitScript(() => {
    const now = Date.now;
    Date.now = () => now() + 3_600_000;
  });
  await tab.reload();
  await show(tab, 'members', 'attic');
  const ages = await tab.locator('time[data-ago]').allInnerTexts();
  assert.ok(ages.length >= Object.keys(NODES).length && !ages.some((age) => / h\b/.test(age)), `${ages}`);
  await close();
});

test('multiple windows do not exhaust the connection limit', async () => {
  const { tab, close } = await openConsole();
  // Windows 2 to 4 each open a message stream.
  for (let window = 2; window <= 8; window += 1) {
    const other = await tab.context().newPage();
    await other.goto(tab.url());
    if (window <= 4) await show(other, 'topics/home.kitchen.temperature');
    else await show(other, 'members');
    if (window === 8) await show(other, 'topics/home.kitchen.temperature', 'three other windows');
  }
  await close();
});

test('a banner appears when the node stops', async () => {
  const porch = await mesh.add('porch');
  const { tab, close } = await openConsole({}, porch);
  await show(tab, 'members', 'attic');
  await porch.kill();
  await tab.getByText('Lost contact with porch').waitFor();
  await close();
});

/** Test case for each cause of a lost message: topic, payload and expected explanation. */
const REASONS = /** @type {Record<string, [string, string, RegExp]>} */ ({
  'Name mismatch': ['home.kitchen.temperature', '21.5', /home\.kitchen\.temp\b/],
  Filter: ['shop.orders', '{"amount": 3}', /json\.amount > 10/],
  'Not allowed': ['secret.door', 'open', /secret\.door/],
  'Realm mismatch': ['pumps.state', 'on', /garden/],
  'Queue full': ['shop.slow', 'x', /cellar/],
  'Node down': ['home.roof', 'rain', /roof/],
});

/**
 * Publishes a message from the topic page, follows the trace link and checks the reported cause.
 * @param {Page} tab
 * @param {string} cause
 */
async function traceMessage(tab, cause) {
  const [topic, content, text] = REASONS[cause];
  await show(tab, `topics/${topic}`, 'Publish here');
  await tab.getByText('Publish here').click();
  await tab.getByLabel('Content').fill(content);
  await tab.getByRole('button', { name: 'Publish', exact: true }).click();
  await tab.getByRole('link', { name: 'Trace this message' }).click();
  const reason = tab.locator('.reasons li').first();
  await reason.waitFor().catch(async () => assert.fail(`${cause}: ${await tab.locator('.page').innerText()}`));
  assert.match(await reason.innerText(), text);
  assert.equal(await reason.locator('.badge').innerText(), cause);
  await saveScreenshot(tab, `reason-${cause.replace(/\W/g, '-')}`);
}

test('viewers can trace a message but not publish it', async () => {
  const [kitchen] = mesh.nodes;
  const { tab, faults, close } = await openTab(browser);
  const address = /^http[^#\s]+/m.exec(await kitchen.run('console', '--print'))?.[0] ?? '';
  await tab.goto(address);
  await tab.getByLabel('Token').fill(await kitchen.run('token', 'create', 'anna', '--role', 'viewer'));
  await tab.getByRole('button', { name: 'Sign in' }).click();
  await tab.locator('nav').waitFor();
  await show(tab, 'trace/publish?name=home.kitchen.temperature', 'home.kitchen.temp');
  assert.equal(await tab.getByLabel('Publish a real message').count(), 0);
  // Requests made before signing in fail with status 401.
  assert.deepEqual(faults.filter((fault) => !fault.includes('401')), []);
  await close();
});

test('tracing reports each cause of a lost message', async () => {
  const roof = await mesh.add('roof');
  await Promise.all([injectFaults(mesh), roof.hold('/v1/subscribe?pattern=home.roof')]);
  const { tab, faults, close } = await openConsole();
  for (const cause of Object.keys(REASONS)) {
    if (cause === 'Node down') {
      await roof.kill();
      await until('the node is declared dead', async () => !(await mesh.nodes[0].get('/v1/members')).some((/** @type {any} */ row) => row.id === roof.id));
    }
    await traceMessage(tab, cause);
  }
  assert.deepEqual(faults, []);
  await close();
});
