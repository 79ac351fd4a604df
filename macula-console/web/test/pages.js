// Tests of each page, most of them with the shared mesh.

import assert from 'node:assert/strict';
import { rmSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { checkAccessibility, openTab, PHONE, reach, saveScreenshot } from './browser.js';
import { GUEST } from './guest.js';
import { serveLarge } from './large.js';
import { Mesh, until } from './mesh.js';
import { fleet, homes, lan } from './networks.js';
import { connectClient, CONTROLS, escaped, injectFaults, MARKUP, NODES } from './scene.js';
import { browser, mesh, openAsViewer, openConsole, PAGES, show } from './suite.js';

/** @typedef {import('playwright-core').Page} Page */

const SCREENS = /** @type {const} */ ({ 'on a wide screen': { colorScheme: 'light' }, 'in dark mode on a phone': { colorScheme: 'dark', viewport: PHONE } });

for (const [name, options] of Object.entries(SCREENS)) {
  test(`every page is accessible ${name}`, async () => {
    const { tab, faults, close } = await openConsole(options);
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
  await tab.locator('tbody').getByRole('link', { name: 'home/kitchen/temperature' }).waitFor();
  await reach(tab, 'home/kitchen/temperature');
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

/** Starts a mesh for one test. @type {(context: import('node:test').TestContext, ...names: string[]) => Promise<Mesh>} */
async function ownMesh(context, ...names) {
  const own = await Mesh.start(Object.fromEntries(names.map((name) => [name, []])));
  context.after(() => own.stop());
  return own;
}

test('the plugins page shows each node’s status and log as text, and lets operators roll back and remove', async (context) => {
  const own = await closedMesh(context);
  const [server] = own.nodes;
  const shed = await own.add('shed', await server.run('invite'));
  await shed.run('tags', 'set', 'broken=yes');
  for (const node of own.nodes) await node.run('config', 'set', 'plugins.enabled', 'true');
  const deploy = (/** @type {string} */ text) => server.ask('PUT', '/v1/plugins/celsius', { module: GUEST, spec: { on: ['raw.#'], settings: { text, key: 'hunter2' } } });
  await deploy('the first version');
  await deploy(MARKUP);
  await until('both nodes have reported', async () => {
    const { conditions } = await server.get('/v1/plugins/celsius');
    return conditions[server.id] === 'running' && conditions[shed.id] === 'failed';
  });
  await server.run('publish', 'raw.kitchen', '70.2');

  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, 'trace/publish?name=raw.kitchen', 'failed on shed');
  await checkAccessibility(tab, 'plugins-trace');
  await show(tab, 'plugins', '1 failed');
  await checkAccessibility(tab, 'plugins-list');
  await tab.getByRole('link', { name: 'celsius' }).click();
  const row = (/** @type {string} */ name) => tab.getByRole('row').filter({ has: tab.getByRole('link', { name, exact: true }) });
  await row('shed').getByText(MARKUP).waitFor();
  await until('the failed message is counted', async () => /^server,failing[^,]*,2,1,0,1,0,/.test((await row('server').getByRole('cell').allInnerTexts()).join()));
  const log = (/** @type {string} */ name) => tab.locator('section').filter({ has: tab.getByRole('heading', { name: `Log on ${name}` }) });
  await log('server').getByText(MARKUP).first().waitFor();
  await checkAccessibility(tab, 'plugins-details');
  await tab.getByRole('link', { name: 'Show the log on shed' }).click();
  await log('shed').getByText(MARKUP).first().waitFor();
  assert.equal(await tab.locator('img, #injected').count(), 0);
  await tab.setViewportSize(PHONE);
  await checkAccessibility(tab, 'plugins-phone');

  const viewer = await openAsViewer(server);
  await show(viewer.tab, 'plugins/celsius', 'key, text');
  assert.ok(await viewer.tab.getByRole('button', { name: 'Remove' }).isDisabled());
  assert.equal(await viewer.tab.getByRole('button', { name: 'Show values' }).count(), 0);
  await viewer.close();

  const dialog = tab.getByRole('dialog');
  await tab.getByRole('button', { name: 'Show values' }).click();
  await dialog.getByText('hunter2').waitFor();
  await dialog.getByRole('button', { name: 'Close' }).click();
  await tab.getByRole('button', { name: 'Roll back' }).click();
  await dialog.getByRole('button', { name: 'Roll back' }).click();
  await row('shed').getByText('the first version').waitFor();
  assert.deepEqual(faults, []);

  await tab.getByRole('button', { name: 'Remove' }).click();
  assert.equal((await server.get('/v1/plugins')).length, 1, 'nothing is removed before the confirmation');
  await dialog.getByRole('button', { name: 'Remove' }).click();
  await tab.getByText('No plugin is deployed.').waitFor();
  await close();
});

/** @type {(node: import('./mesh.js').Node, topic: string, payload: string) => Promise<unknown>} */
const retain = (node, topic, payload) => node.post('/v1/publish-retained', { topic, encoding: 'text', payload });

test('the topic tree marks retained values with their age, and clears a subtree', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  const room = `home.${escaped('Küche')}`;
  const before = Date.now();
  for (const topic of [`${room}.light`, `${room}.fan`, 'home.hall']) await retain(server, topic, 'on');
  const after = Date.now();
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, 'topics', 'Küche');
  const row = (/** @type {string} */ name) => tab.getByRole('row').filter({ has: tab.getByRole('link', { name, exact: true }) });
  await row('home/Küche/light').getByText('retained', { exact: true }).waitFor();
  const published = Number(await row('home/Küche/light').locator('time').getAttribute('data-ago'));
  assert.ok(before <= published && published <= after, `${published} is not between ${before} and ${after}`);
  await server.post('/v1/publish', { topic: 'home.bell', encoding: 'text', payload: 'ring' });
  await row('home/bell').getByText('ring').waitFor();
  assert.equal(await row('home/bell').locator('.badge').count(), 0);

  await tab.getByRole('button', { name: 'home/Küche subtree' }).press('ArrowLeft');
  await row('home/Küche/light').waitFor({ state: 'detached' });
  await tab.getByRole('button', { name: 'retained values of home/Küche' }).click();
  await tab.getByRole('dialog').getByText('home/Küche/fan').waitFor();
  await checkAccessibility(tab, 'clear-subtree');
  await tab.getByRole('button', { name: 'Clear 2 values' }).click();
  await tab.getByRole('button', { name: 'home/Küche subtree' }).waitFor({ state: 'detached' });
  const { values } = await server.get('/v1/retained?pattern=%23');
  assert.deepEqual(values.map((/** @type {any} */ { topic }) => topic), ['home.hall']);
  assert.deepEqual(faults, []);
  await close();
});

test('a topic page shows the retained value, a chart and previews', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  const topic = `garden.${escaped('Tür')}`;
  await retain(server, topic, '{"battery":97,"air":{"celsius":-3.5}}');
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, `topics/${topic}`, 'Retained value');
  await tab.getByRole('heading', { name: 'garden/Tür' }).waitFor();
  await tab.locator('pre').getByText('"celsius": -3.5').waitFor();
  await tab.getByLabel('Field').selectOption('air.celsius');
  for (const payload of ['{"air":{"celsius":4}}', 'x'.repeat(900_000)]) await server.post('/v1/publish', { topic, encoding: 'text', payload });
  await tab.locator('tbody').getByText('878.9 KiB').waitFor();
  assert.deepEqual(await tab.locator('.legend li').allInnerTexts(), ['Latest 4', 'Minimum -3.5', 'Maximum 4']);
  assert.match(await tab.locator('pre').innerText(), /-3\.5/, 'a message that is not retained leaves the value');
  await checkAccessibility(tab, 'topic-chart');
  await tab.locator('tbody button').first().click();
  await tab.getByText('Only the beginning of 878.9 KiB is shown.').waitFor();
  assert.equal((await tab.getByRole('dialog').locator('pre').innerText()).length, 16 * 1024);
  await tab.getByRole('button', { name: 'Show all of the next message' }).click();
  await tab.getByText('Waiting for a message').waitFor();
  await server.post('/v1/publish', { topic, encoding: 'text', payload: 'y '.repeat(100_000) });
  assert.equal((await tab.locator('.whole pre').textContent())?.length, 200_000);
  assert.deepEqual(faults, []);
  await close();
});

test('a topic page charts the captured history', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  await server.run('log', 'capture', 'readings', 'roof.#');
  for (let watts = 1; watts <= 300; watts++) {
    for (const topic of ['roof.volts', 'roof.watts']) await server.post('/v1/publish', { topic, encoding: 'text', payload: String(watts) });
  }
  await until('the log has all readings', async () => (await server.get('/v1/logs'))[0].next === 600);
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, 'topics/roof.watts', '300 messages in the log readings');
  assert.deepEqual(await tab.locator('.legend li').allInnerTexts(), ['Latest 300', 'Minimum 1', 'Maximum 300']);
  await checkAccessibility(tab, 'topic-history');
  assert.deepEqual(faults, []);
  await close();
});

test('large retained values and results can be read whole', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  const devices = Array.from({ length: 8000 }, (_, index) => ({ name: `lamp ${index}`, on: true }));
  await retain(server, 'bridge.devices', JSON.stringify(devices));
  await server.serve('bridge.list', () => JSON.stringify(devices));
  const { tab, faults, close } = await openConsole({ viewport: PHONE }, server);
  await show(tab, 'topics/bridge.devices', 'Only the beginning');
  await tab.getByRole('button', { name: 'Show all of the current value' }).click();
  assert.equal(await tab.locator('.whole pre').textContent(), JSON.stringify(devices, null, 2));
  await show(tab, 'procedures/bridge.list', '');
  await tab.getByRole('button', { name: 'Call', exact: true }).click();
  await tab.getByRole('button', { name: 'Show all' }).click();
  assert.match(await tab.getByRole('dialog', { name: 'Content' }).locator('pre').textContent() ?? '', /lamp 7999/);
  assert.deepEqual(faults, []);
  await close();
});

test('badges and headers leave room for the value on a phone', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  await server.post('/v1/publish-retained', { topic: 'home.door', headers: { 'mqtt-qos': '1' }, encoding: 'text', payload: 'unlocked' });
  const { tab, close } = await openConsole({ viewport: PHONE }, server);
  for (const [page, text] of [['topics', 'unlocked'], ['topics/home.door', 'Retained value']]) {
    await show(tab, page, text);
    const cell = tab.getByRole('cell', { name: 'unlocked' });
    assert.ok(await cell.getByTitle('retained').isVisible());
    assert.ok(await cell.evaluate((element) => element.scrollWidth <= element.clientWidth), `the value is cut on ${page}`);
  }
  await close();
});

test('a retained value that is older than the samples is not the latest one', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  await retain(server, 'roof.watts', '100');
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, 'topics', 'watts');
  await server.post('/v1/publish', { topic: 'roof.watts', encoding: 'text', payload: '250.5' });
  await tab.locator('tbody').getByText('250.5').waitFor();
  await show(tab, 'topics/roof.watts', 'Retained value');
  assert.deepEqual(await tab.locator('.legend li').allInnerTexts(), ['Latest 250.5', 'Minimum 100', 'Maximum 250.5']);
  assert.match(await tab.locator('tbody tr').first().innerText(), /250\.5/);
  assert.deepEqual(faults, []);
  await close();
});

test('topic pages accept the MQTT spelling', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  const topic = 'Küche/2*3 ';
  await retain(server, topic, 'on');
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, `topics/${encodeURIComponent(topic)}`, 'Listening');
  await tab.getByRole('heading', { name: 'Retained value' }).waitFor();
  await tab.getByText('Publish here').click();
  await tab.getByLabel('Content').fill('off');
  await tab.getByRole('button', { name: 'Publish', exact: true }).click();
  await tab.locator('tbody').getByText('off').waitFor();

  await show(tab, `topics?${new URLSearchParams({ pattern: 'Tür/+' })}`, 'Nothing has been published');
  await tab.getByText('Publish a message').click();
  await tab.getByLabel('Topic', { exact: true }).fill(`${escaped('Tür')}.bell`);
  await tab.getByRole('button', { name: 'Publish', exact: true }).click();
  await tab.getByText('No subscribers other than this page.').waitFor();
  assert.deepEqual(faults, []);
  await close();
});

test('topics are shown with slashes unless that is ambiguous or the user chooses dots', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  for (const topic of ['home.hall', 'spBv1.0/plant', 'v1-_2e0', '/a/']) await retain(server, topic, 'on');
  const { tab, faults, close } = await openConsole({}, server);
  const names = () => tab.locator('.branch a').evaluateAll((links) => links.map((link) => link.getAttribute('aria-label')));
  await show(tab, 'topics', '4 topics');
  assert.deepEqual(await names(), ['/a/', 'home/hall', 'spBv1.0/plant', 'v1-_2e0']);
  await tab.getByRole('button', { name: 'Use dots in topics' }).click();
  await tab.getByRole('link', { name: 'home.hall' }).waitFor();
  await tab.reload();
  await show(tab, 'topics', '4 topics');
  assert.deepEqual([await names(), faults], [['/a/', 'home.hall', 'spBv1.0/plant', 'v1-_2e0'], []]);
  await close();
});

test('the traffic of two minutes is not extrapolated to a day', async (context) => {
  const usage = { period_s: 120, traffic: { forward: 720 * 150 * 2 ** 20 }, internet: 0, disk: {} };
  const status = { ...await mesh.nodes[0].get('/v1/status'), usage };
  const served = await serveLarge(mesh.nodes[0], lan(2), { views: { node: () => [['node', status]] } });
  const { tab, close } = await openTab(browser);
  context.after(() => close().then(served.close));
  await tab.goto(`${served.address}#/node`);
  await tab.getByText('150 MiB in the last 2 min').waitFor();
});

test('the topic tree renders only the visible part of 10,000 topics', async (context) => {
  const { tab, faults } = await openMap(context, lan(2));
  await show(tab, 'topics', '10,000 topics');
  assert.equal(await tab.locator('tbody tr').count(), 1);
  await tab.getByRole('button', { name: 'Expand all' }).click();
  await tab.getByRole('link', { name: 'home/room-0/sensor-100', exact: true }).waitFor();
  assert.ok((await tab.locator('tbody tr').count()) < 100);
  await tab.getByLabel('Filter topics and values').fill('room-99/sensor-9999');
  await tab.getByText('1 of 10,000 topics').waitFor();
  await tab.getByRole('link', { name: 'home/room-99/sensor-9999' }).waitFor();
  assert.deepEqual(faults, []);
});

test('a client of another gateway is listed and disconnected alone', async (context) => {
  const [server, shed] = (await ownMesh(context, 'server', 'shed')).nodes;
  const lamp = await connectClient(shed, 'lamp', 'home/Küche/+', 'lamp/state');
  await connectClient(shed, 'pump');
  const { tab, faults, close } = await openConsole({}, server);
  await show(tab, 'clients', 'pump');
  const row = tab.getByRole('row', { name: 'lamp' });
  for (const text of ['shed', 'MQTT 3.1.1', 'home/Küche/+']) await row.getByText(text).waitFor();
  await row.getByRole('button', { name: 'lamp' }).click();
  await tab.getByRole('dialog').getByRole('link', { name: 'home/Küche/+' }).waitFor();
  for (const text of ['600 s', 'when the connection ends', 'lamp/state', '4 B, QoS 1, retained']) await tab.getByRole('dialog').getByText(text).waitFor();
  await checkAccessibility(tab, 'client');
  await tab.getByRole('dialog').getByRole('button', { name: 'Disconnect' }).click();
  await until('the connection is closed', async () => lamp.destroyed);
  await row.waitFor({ state: 'detached' });
  assert.deepEqual((await shed.get('/v1/clients')).map((/** @type {any} */ { client }) => client), ['pump']);
  await shed.kill();
  await tab.getByRole('alert').getByText('shed').waitFor();
  assert.deepEqual(faults, []);
  await close();
});

test('operators manage users, and viewers only list them', async (context) => {
  const [server] = (await ownMesh(context, 'server')).nodes;
  const { tab, faults, close } = await openConsole({}, server);
  const dialog = tab.getByRole('dialog');
  const save = async (/** @type {string} */ password, repeated = password) => {
    await dialog.getByLabel('Password', { exact: true }).fill(password);
    await dialog.getByLabel('Repeat the password').fill(repeated);
    await dialog.getByRole('button', { name: 'Save' }).click();
  };
  await show(tab, 'users');
  await tab.getByRole('button', { name: 'Add user' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('ben');
  await save('a long secret', 'another one');
  await dialog.getByText('The passwords differ').waitFor();
  await checkAccessibility(tab, 'add-user');
  await save('a long secret');
  await tab.getByRole('button', { name: 'Change password of ben' }).click();
  await save('a new secret');
  await tab.getByText('Password of ben changed').waitFor();
  await checkAccessibility(tab, 'users');

  const viewer = await openAsViewer(server);
  await show(viewer.tab, 'users', 'ben');
  assert.equal(await viewer.tab.getByRole('button', { name: /^(Add user|Remove|Change password)/ }).count(), 0);
  await viewer.close();

  await tab.getByRole('button', { name: 'Remove ben' }).click();
  await dialog.getByRole('button', { name: 'Remove' }).click();
  await tab.getByText('No user has a password').waitFor();
  assert.deepEqual(await server.get('/v1/users'), []);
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

test('internal procedures are not listed', async () => {
  const { tab, close } = await openConsole();
  await show(tab, 'procedures');
  assert.doesNotMatch(await tab.locator('tbody').innerText(), /gateway/);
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
  // The form on the list page also has a label that contains "element".
  await tab.locator('.elements').getByText('ada').waitFor();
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

/**
 * Opens the map of a generated mesh.
 * @param {import('node:test').TestContext} context
 * @param {import('../types.d.ts').Member[]} members
 * @param {Parameters<typeof openTab>[1]} [options]
 */
async function openMap(context, members, options) {
  const served = await serveLarge(mesh.nodes[0], members);
  const { tab, faults, close } = await openTab(browser, options);
  context.after(() => close().then(served.close));
  await tab.goto(`${served.address}#/sites?show=map`);
  const map = tab.getByRole('group', { name: 'Map of sites' });
  await map.waitFor();
  return { tab, faults, map, update: served.update };
}

/** Returns the labels on the map that extend beyond their box or overlap. @param {Page} tab */
const misplacedLabels = (tab) => tab.locator('.site').evaluateAll((sites) => sites.flatMap((site) => {
  const frame = /** @type {Element} */ (site.querySelector('.frame')).getBoundingClientRect();
  return [...site.querySelectorAll('text:not(.note)')].filter((label) => {
    const note = /** @type {Element} */ (label.nextElementSibling);
    return label.getBoundingClientRect().right > (note.textContent ? note.getBoundingClientRect().left : frame.right);
  }).map((label) => label.textContent);
}));

test('the map shows a LAN mesh as one site', async () => {
  const { tab, faults, close } = await openConsole();
  await show(tab, 'sites?show=map');
  const map = tab.getByRole('group', { name: 'Map of sites' });
  await map.getByRole('link', { name: 'kitchen, this node' }).waitFor();
  assert.equal(await map.locator('.site').count(), 1);
  await map.getByRole('link', { name: 'cellar, direct' }).click();
  await tab.getByRole('heading', { name: 'Sites › cellar' }).waitFor();
  await tab.locator('.facts').getByText('direct', { exact: true }).waitFor();
  assert.deepEqual(faults, []);
  await close();
});

test('a dead member keeps its position', async (context) => {
  const pair = await Mesh.start({ server: [], shed: [] });
  context.after(() => pair.stop());
  const [server, shed] = pair.nodes;
  await shed.kill();
  await until('the node is declared dead', async () => (await server.get('/v1/members')).length === 1);
  const { tab, close } = await openConsole({}, server);
  await show(tab, 'sites?show=map');
  await tab.getByRole('group', { name: 'Map of sites' }).getByRole('link', { name: 'shed, missing' }).click();
  await tab.locator('.facts').getByText('local', { exact: true }).waitFor();
  await close();
});

test('the map shows sites, relays and each kind of path', async (context) => {
  const { tab, faults, map } = await openMap(context, homes());
  await tab.getByText('11 members: 2 public and 9 in 5 sites. From this node: 5 direct, 2 relayed, 1 tunnelled, 1 not connected, 1 missing.').waitFor();
  for (const name of ['cloud-1, relay, direct', 'van, relayed through cloud-1', 'printer, tunnelled', 'shed, missing', 'cabin, 2 members, reachable through cloud-1']) {
    assert.equal(await map.getByRole('link', { name }).count(), 1, name);
  }
  const lines = await map.locator('.route').evaluateAll((all) => all.map((line) => line.getAttribute('data-kind')));
  const drawn = ['direct', 'relayed', 'tunnelled', 'relay'].map((kind) => lines.filter((line) => line === kind).length);
  assert.deepEqual(drawn, [5, 2, 1, 6]);
  await reach(tab, 'cabin, 2 members');
  await tab.keyboard.press('Enter');
  await tab.getByRole('heading', { name: 'Sites › cabin' }).waitFor();
  assert.equal(await tab.locator('tbody tr').count(), 2);
  await show(tab, 'members?q=relayed', 'via cloud-1');
  await tab.getByRole('link', { name: 'van' }).click();
  await tab.getByText('203.0.113.77').waitFor();
  await tab.getByText('3 clients connected').waitFor();
  assert.deepEqual(faults, []);
});

test('the map keeps its layout and focus when a path changes', async (context) => {
  const { tab, map, update } = await openMap(context, homes());
  const places = () => map.locator('.row').evaluateAll((rows) => rows.map((row) => `${row.getAttribute('data-key')} ${JSON.stringify(row.querySelector('.target')?.getBoundingClientRect())}`));
  await map.getByRole('link', { name: 'van, relayed' }).focus();
  const before = await places();
  update(homes().reverse().map((member) => (member.name === 'van' ? { ...member, path: 'direct', via: null } : member)));
  await map.getByRole('link', { name: 'van, direct' }).waitFor();
  assert.deepEqual(await places(), before);
  assert.equal(await tab.locator(':focus > title').textContent(), 'van, direct');
});

test('the map displays names and tags as text', async (context) => {
  const members = homes().map((member) => ({ ...member, name: MARKUP + CONTROLS, tags: { site: MARKUP + CONTROLS } }));
  const { tab, faults, map } = await openMap(context, members);
  assert.equal(await tab.locator('img, #injected').count(), 0);
  assert.doesNotMatch((await map.textContent()) ?? '', /[\p{Cc}\u202e]/u);
  assert.deepEqual(await misplacedLabels(tab), []);
  assert.deepEqual(faults, []);
});

for (const [name, options] of Object.entries(SCREENS)) {
  test(`the map is readable and small for any mesh ${name}`, async (context) => {
    const { tab, faults, map, update } = await openMap(context, lan(2), options);
    const meshes = {
      '1 member in 1 site': lan(1), '5 members in 1 site': lan(5), '1,000 members in 1 site': lan(1000),
      '11 members: 2 public': homes(), '1,000 members: 3 public': fleet(1000),
    };
    for (const [summary, members] of Object.entries(meshes)) {
      update(members);
      await tab.getByText(summary).waitFor();
      assert.ok((await map.locator('*').count()) < 600, summary);
      assert.deepEqual(await misplacedLabels(tab), [], summary);
      await checkAccessibility(tab, `map-${summary.replace(/\W+/g, '-')}-${options.colorScheme}`);
    }
    assert.deepEqual(faults, []);
  });
}

test('the overview and the list of 200 sites show what needs attention', async (context) => {
  const { tab, faults } = await openMap(context, fleet(200).map((member, at) => ({ ...member, state: at % 16 === 5 ? 'dead' : 'alive' })));
  await show(tab, 'overview', '14 sites need attention');
  for (const name of ['187 of 200 sites online', '561 clients connected', '42 messages reported lost']) await tab.getByRole('link', { name }).waitFor();
  await tab.locator('.attention li').first().getByText('42 messages lost').waitFor();
  await checkAccessibility(tab, 'overview-200');
  await tab.getByRole('link', { name: 'and 6 more' }).click();
  await tab.getByText('13 missing, 187 alive').waitFor();
  await checkAccessibility(tab, 'sites-200');
  await tab.getByRole('link', { name: 'Connections' }).click();
  await tab.locator('tbody tr').getByText('missing').first().waitFor();
  await checkAccessibility(tab, 'connections-200');
  assert.deepEqual(faults, []);
});

test('an open mesh offers neither invitations nor revocation', async () => {
  const { tab, close } = await openConsole();
  await show(tab, 'members', 'leader');
  assert.equal(await tab.getByRole('button', { name: 'Invite' }).count(), 0);
  await show(tab, `members/${mesh.nodes[1].id}`, 'Round trip');
  assert.equal(await tab.getByRole('button', { name: 'Revoke' }).count(), 0);
  await close();
});

/** Starts a closed mesh of one node. @param {import('node:test').TestContext} context */
async function closedMesh(context) {
  const closed = await Mesh.start({ server: [] });
  context.after(() => closed.stop());
  await closed.nodes[0].post('/v1/mesh', { name: 'home' });
  return closed;
}

test('an operator invites a node and revokes it', async (context) => {
  const closed = await closedMesh(context);
  const [server] = closed.nodes;
  const { tab, faults, close } = await openConsole({}, server);
  await tab.context().grantPermissions(['clipboard-read', 'clipboard-write']);
  const dialog = tab.getByRole('dialog');
  await show(tab, 'members', 'authority');
  await tab.getByRole('button', { name: 'Invite' }).click();
  await dialog.getByLabel('Number of nodes').fill('2');
  await dialog.getByLabel('Expires after').selectOption('1 day');
  await dialog.getByLabel('Roles').fill('no/role');
  await dialog.getByRole('button', { name: 'Create ticket' }).click();
  await dialog.getByRole('alert').getByText('no/role').waitFor();
  await checkAccessibility(tab, 'invite-form');
  await dialog.getByLabel('Roles').fill('sensor, garden');
  await dialog.getByRole('button', { name: 'Create ticket' }).click();
  const ticket = await dialog.locator('.ticket code').innerText();
  await dialog.getByText(server.address).waitFor();
  await checkAccessibility(tab, 'invite-ticket');
  await dialog.getByRole('button', { name: 'Copy the command' }).click();
  await dialog.getByText('Copied').waitFor();
  assert.equal(await tab.evaluate(() => navigator.clipboard.readText()), `macula_ctl start --join ${ticket}`);
  const [{ count, roles, expires_ms }] = await server.get('/v1/mesh/tickets');
  assert.deepEqual([count, roles.sort(), Math.round((expires_ms - Date.now()) / 3_600_000)], [2, ['garden', 'sensor'], 24]);
  await tab.keyboard.press('Escape');
  await tab.getByText(ticket).first().waitFor({ state: 'detached' });

  const shed = await closed.add('shed', ticket);
  const row = tab.getByRole('row', { name: 'shed' });
  for (const text of ['direct', 'sensor', /\d d left/, (await shed.get('/v1/status')).version]) await row.getByText(text).waitFor();
  await checkAccessibility(tab, 'members-closed');
  await row.getByRole('link', { name: 'shed' }).click();
  await tab.getByText('connected as of').waitFor();
  await tab.getByRole('button', { name: 'Refresh' }).waitFor();
  // The invalid role was rejected with a client error.
  assert.deepEqual(faults.splice(0).filter((fault) => !/status of 4.*\/v1\/mesh\/tickets/.test(fault)), []);
  await tab.getByRole('button', { name: 'Revoke' }).click();
  await checkAccessibility(tab, 'revoke');
  // The focus starts on the button that closes the dialog.
  await tab.keyboard.press('Enter');
  await dialog.waitFor({ state: 'detached' });
  assert.deepEqual((await server.get('/v1/mesh')).revoked, []);
  await tab.getByRole('button', { name: 'Revoke' }).click();
  await dialog.getByRole('button', { name: 'Revoke' }).click();
  await tab.locator('.facts').getByText('revoked').waitFor();
  assert.deepEqual((await server.get('/v1/mesh')).revoked, [shed.id]);
  assert.equal(await tab.getByRole('button', { name: 'Revoke' }).count(), 0);
  // The page asks the site again when its health changes, and the revocation may cut off that request.
  assert.deepEqual(faults.filter((fault) => !(fault.includes('status of 502') && fault.includes(shed.id))), []);
  await close();
});

test('an operator switches to another site and back', async (context) => {
  const closed = await closedMesh(context);
  const [server] = closed.nodes;
  const shed = await closed.add('shed', (await server.post('/v1/mesh/tickets', {})).ticket);
  await shed.hold('/v1/subscribe?pattern=shed.door');
  const { tab, faults, close } = await openConsole({}, server);
  await tab.getByLabel('Site', { exact: true }).selectOption({ label: 'shed' });
  const notice = tab.locator('.site-notice');
  await notice.getByText('It can only be read from here.').waitFor();
  assert.equal(await tab.locator('nav .brand .name').innerText(), 'shed');
  await show(tab, 'topics?show=subscriptions', 'shed/door');
  await show(tab, 'overview', 'server');
  await checkAccessibility(tab, 'remote-site');

  await shed.run('config', 'set', 'admin.remote', 'change');
  await tab.reload();
  await notice.getByText('Changes are logged there.').waitFor();
  assert.deepEqual(faults, []);

  await shed.run('config', 'set', 'admin.remote', 'off');
  await tab.locator('.banner').getByText('refuses remote administration').waitFor();
  await saveScreenshot(tab, 'remote-site-refused');
  await notice.getByRole('button', { name: 'Back to server' }).click();
  await tab.locator('nav .brand .name').getByText('server').waitFor();
  await close();
});

test('viewers and nodes without the key cannot invite or revoke', async (context) => {
  const closed = await closedMesh(context);
  const [server] = closed.nodes;
  const shed = await closed.add('shed', (await server.post('/v1/mesh/tickets', {})).ticket);
  const viewer = await openAsViewer(server);
  await show(viewer.tab, 'members', 'shed');
  assert.equal(await viewer.tab.getByRole('button', { name: 'Invite' }).count(), 0);
  await show(viewer.tab, `members/${shed.id}`, 'Round trip');
  assert.equal(await viewer.tab.getByRole('button', { name: 'Revoke' }).count(), 0);
  await viewer.close();

  const { tab, close } = await openConsole({}, shed);
  await show(tab, 'members', 'authority');
  await tab.getByRole('button', { name: 'Invite' }).click();
  await tab.getByRole('dialog').getByRole('link', { name: 'server' }).click();
  await tab.getByRole('dialog').waitFor({ state: 'detached' });
  await close();
});

test('the sites page tells a replaced board apart after a restart, and retires it', async (context) => {
  const closed = await closedMesh(context);
  const [server] = closed.nodes;
  const { ticket } = await server.post('/v1/mesh/tickets', { count: 3 });
  await closed.add('home', ticket);
  const old = await closed.add('van', ticket);
  await old.post('/v1/durable/archive/messages', { pattern: 'meter.#', wait_ms: 0 });
  await until('the server knows the subscription', async () => (await server.get('/v1/outbox')).backlogs.length > 0);
  await server.get('/v1/sites');
  await old.run('stop');
  await server.run('publish', 'meter.gas', '1');
  await server.run('stop');
  await server.start();
  rmSync(join(closed.home, 'van'), { recursive: true });
  const replacement = await closed.add('van', ticket);
  await until('all live sites have joined', async () => (await server.get('/v1/members')).length === 3);

  const { tab, faults, close } = await openConsole({}, server);
  const row = (/** @type {{id: string}} */ { id }) => tab.getByRole('row', { name: id.slice(0, 10) });
  await show(tab, 'sites', '1 left');
  for (const text of ['van', 'left', /ago$/, /^was /, '1 here']) await row(old).getByText(text).waitFor();
  for (const text of ['van', 'alive', /healthy|degraded/, 'direct']) await row(replacement).getByText(text).waitFor();
  await checkAccessibility(tab, 'sites-closed');
  await row(old).getByRole('link').click();
  await tab.getByText('1 message').waitFor();
  await checkAccessibility(tab, 'site-left');
  await tab.getByRole('button', { name: 'Retire' }).click();
  const dialog = tab.getByRole('dialog');
  await dialog.getByText(old.id).waitFor();
  await checkAccessibility(tab, 'site-retire');
  await dialog.getByRole('button', { name: 'Retire' }).click();
  await dialog.getByText('archive').waitFor();
  await checkAccessibility(tab, 'site-retired');
  await dialog.getByRole('link', { name: 'Back to the sites' }).click();
  await row(replacement).waitFor();
  await row(old).waitFor({ state: 'detached' });
  assert.deepEqual([(await server.get('/v1/mesh')).revoked, faults], [[old.id], []]);
  await close();

  const viewer = await openAsViewer(server);
  await show(viewer.tab, `sites/${replacement.id}`, 'Last answer');
  assert.equal(await viewer.tab.getByRole('button', { name: 'Retire' }).count(), 0);
  await viewer.close();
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
  const { tab, faults, close } = await openAsViewer(mesh.nodes[0]);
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
