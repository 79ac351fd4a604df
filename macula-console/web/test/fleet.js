// Tests of an operator's daily tasks, with a real server and three sites, and with generated fleets.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, describe, test } from 'node:test';

import { checkAccessibility, openTab, PHONE, reach, WIDE } from './browser.js';
import { generatedFleet } from './generated-fleet.js';
import { serveLarge } from './large.js';
import { Mesh, Node, until } from './mesh.js';
import { MARKUP, signIn } from './scene.js';
import { browser, mesh as openMesh, openAsViewer, openConsole, show } from './suite.js';

/** @typedef {import('playwright-core').Page} Page */
/** @typedef {import('playwright-core').Locator} Locator */
/** @typedef {import('node:test').TestContext} TestContext */

const PASSWORD = 'a long password';

const FLEET_FILE = `[all]
gateway.mqtt = "127.0.0.1:0"
scope.export = ["#"]
forward.services = ["ssh=127.0.0.1:22"]
users.sensor = "${PASSWORD}"
`;

const CLICKS_MAX = 3;

/** Maximum time for a step that reads more than fifty pages of history. */
const BULK_TIMEOUT_MS = 90_000;

/** A time zone in which it is about noon, so that no test runs across midnight. */
const hoursWest = new Date().getUTCHours() - 12;
const timezoneId = `Etc/GMT${hoursWest < 0 ? '' : '+'}${hoursWest}`;

/** @param {Page} tab @param {string} name */
async function checkBothSizes(tab, name) {
  await tab.setViewportSize(PHONE);
  await checkAccessibility(tab, `${name}-phone`);
  await tab.setViewportSize(WIDE);
  await checkAccessibility(tab, `${name}-wide`);
}

/** Returns the lines of the file that a click downloads. @param {Page} tab @param {() => Promise<void>} click */
async function downloaded(tab, click) {
  const [download] = await Promise.all([tab.waitForEvent('download'), click()]);
  return readFileSync(await download.path(), 'utf8').trimEnd().split('\r\n');
}

/** @type {(within: Page | Locator, name: string) => Locator} */
const buttonOf = (within, name) => within.getByRole('button', { name, exact: true });

/** Returns the rows of the chart's legend. @param {Page} tab */
const chartLines = async (tab) => (await tab.locator('.series tbody tr').allInnerTexts()).map((row) => row.split(/\s+/).join(' '));

describe('a fleet of three sites', () => {
  /** @type {Mesh} */
  let mesh;
  /** @type {Node} */
  let server;
  /** @type {Record<string, Node>} */
  const boards = {};

  /** @type {(name: string, file: string) => Promise<Node>} */
  async function startBoard(name, file) {
    const board = new Node(mesh.home, name);
    mesh.nodes.push(board);
    await board.start('--config', join(mesh.home, file));
    return board;
  }

  /** Runs the dialog's command up to the start of the node, and starts the node with the file that it has written. @param {Page} tab @param {string} name */
  async function followCommand(tab, name) {
    await tab.getByLabel('Installation on the board').selectOption('program');
    const script = `macula_ctl() { echo "$@"; }\n${await tab.locator('dialog .command code').innerText()}`;
    const file = /^start --name \w+ --config (\S+)\n$/.exec(execFileSync('sh', ['-c', script], { cwd: mesh.home, encoding: 'utf8' }))?.[1];
    assert.ok(file);
    return startBoard(name, file);
  }

  /** @param {Node} board */
  const rowOf = async (board) => (await server.get('/v1/sites?cached=true')).find((/** @type {any} */ { id }) => id === board.id);

  /** @param {Node} board */
  const untilCurrent = (board) => until(`${board.name} has its settings`, async () => (await rowOf(board))?.settings === 'current');

  /** Opens the overview. `click` fails after the third time. @param {TestContext} context */
  async function openOverview(context) {
    const { tab, faults, close } = await openConsole({ timezoneId }, server);
    context.after(close);
    await tab.locator('.tiles').waitFor();
    let clicks = 0;
    const click = (/** @type {Locator} */ target) => {
      assert.ok((clicks += 1) <= CLICKS_MAX, 'too many clicks');
      return target.click();
    };
    return { tab, faults, click, dialog: tab.getByRole('dialog') };
  }

  before(async () => {
    mesh = await Mesh.start({ server: [] });
    [server] = mesh.nodes;
    writeFileSync(join(mesh.home, 'fleet.toml'), FLEET_FILE);
    await server.run('fleet', 'init', '--name-from', 'node');
    for (const name of ['home', 'shop', 'van']) boards[name] = await startBoard(name, 'site.toml');
    for (const [at, board] of Object.values(boards).entries()) {
      await untilCurrent(board);
      const meter = await signIn(board, 'meter', 'sensor', PASSWORD);
      for (const watts of [100, 300, 200]) await meter.publish('meter/Küche', JSON.stringify({ watts: watts * (at + 1), air: { celsius: -1.5 - at } }));
      await meter.publish('door', board.name === 'shop' ? `=1+1;=2,${MARKUP}` : 'closed');
    }
    await until('the history has all readings', async () => (await server.get('/v1/logs/history?name=readings&pattern=sites.*.door')).entries.length === 3);
  });

  after(() => mesh?.stop());

  test('is everything fine?', async (context) => {
    const { tab, faults } = await openOverview(context);
    await tab.getByText('Everything is fine.').waitFor();
    await tab.getByRole('link', { name: '3 clients connected' }).waitFor();
    await checkBothSizes(tab, 'fleet-overview');
    await show(tab, 'events', 'van received a certificate.');
    await checkBothSizes(tab, 'fleet-events');
    assert.deepEqual(faults, []);
  });

  test('how do I add a device?', async (context) => {
    const { tab, faults, click, dialog } = await openOverview(context);
    await click(buttonOf(tab, 'Add a device'));
    await dialog.getByLabel('Site').selectOption({ label: 'shop' });
    await dialog.getByLabel('User name').fill('sensor');
    await tab.keyboard.press('Enter');
    await dialog.getByText('already exists').waitFor();
    await checkBothSizes(tab, 'fleet-add-device');
    await dialog.getByLabel('User name').fill('till');
    await click(buttonOf(dialog, 'Add'));
    const [, password] = /-u till -P (\w+)/.exec(await dialog.getByText('mosquitto_pub').innerText()) ?? [];
    await checkBothSizes(tab, 'fleet-device-added');
    assert.ok((await signIn(boards.shop, MARKUP.slice(0, 30), 'till', password)).isAccepted);
    await show(tab, `sites/${boards.shop.id}`, MARKUP);
    await tab.getByRole('row', { name: 'till' }).getByText('none yet').waitFor();
    assert.equal(await tab.locator('img, #injected').count(), 0);
    assert.deepEqual(faults, []);
  });

  test('why is the van silent, while its device is locked out?', async (context) => {
    for (let attempt = 0; attempt < 3; attempt += 1) assert.ok(!(await signIn(boards.van, 'fridge', 'sensor', 'the old password')).isAccepted);
    const { tab, faults, click } = await openOverview(context);
    await click(tab.locator('.attention').getByRole('link', { name: 'van' }));
    await tab.locator('.finding').first().getByText('locked out').waitFor();
    await tab.getByText('Correct its password').waitFor();
    await tab.locator('.devices').getByText(/"fridge" at 127.0.0.1 was refused/).waitFor();
    const published = await tab.getByRole('table', { name: 'Clients' }).getByRole('cell').nth(4).locator('time').getAttribute('datetime');
    const { entries: [{ message }] } = await server.get('/v1/logs/history?name=readings&pattern=sites.van.door');
    assert.ok(Math.abs(Date.parse(published ?? '') - message.published_ms) < 8000, `the last message is dated ${published}`);
    await tab.getByRole('row', { name: 'meter/Küche' }).getByText('watts 600').waitFor();
    await tab.locator('.services').getByText('macula_ctl ssh USER@van').waitFor();
    await tab.locator('.services').getByText('mosquitto_pub').waitFor();
    await checkBothSizes(tab, 'fleet-site');
    assert.deepEqual(faults, []);
  });

  test('why is the van silent, after a power cut?', async (context) => {
    await boards.van.kill();
    await until('the van is missing', async () => (await rowOf(boards.van)).state === 'missing');
    const { text } = await server.get('/v1/fleet');
    await server.ask('PUT', '/v1/fleet', { text: `${text}[site.van]\ngateway.rate_messages_max = 500\n` });
    const { tab, faults, click } = await openOverview(context);
    await click(tab.locator('.attention').getByRole('link', { name: 'van' }));
    for (const text of ['Check its power and its uplink', '1 client was connected', 'watts 600', 'It gets the settings when it returns', 'gateway.rate_messages_max = 500']) {
      await tab.getByText(text).waitFor();
    }
    await checkBothSizes(tab, 'fleet-site-missing');
    await click(tab.getByRole('link', { name: 'meter/Küche' }));
    await tab.getByText('3 readings').waitFor();
    assert.deepEqual([await chartLines(tab), faults], [['van 600 300 900'], []]);
  });

  test('what were yesterday’s readings?', async (context) => {
    const { tab, faults, click } = await openOverview(context);
    // The console takes the date from the node's greeting, which this moves to the next day.
    await tab.addInitScript(() => {
      const { parse } = JSON;
      JSON.parse = (text) => parse(text, (_, value) => (value?.event === 'hello' ? { ...value, at_ms: value.at_ms + 86_400_000 } : value));
    });
    await tab.reload();
    await click(tab.getByRole('link', { name: 'History' }));
    await tab.getByText(/^0 readings/).waitFor();
    await click(buttonOf(tab, 'Yesterday'));
    await tab.getByText('12 readings').waitFor();
    assert.deepEqual(await chartLines(tab), ['home 200 100 300', 'shop 400 200 600', 'van 600 300 900']);
    await checkBothSizes(tab, 'fleet-history');
    await tab.getByLabel('Field').selectOption('air.celsius');
    const [header, ...rows] = await downloaded(tab, () => click(buttonOf(tab, 'Export CSV')));
    assert.deepEqual([header, rows.length], ['time,site,topic,"air.celsius",payload,encoding,time_uncertain', 12]);
    for (const cells of ['Z,"van","meter/Küche",-3.5,"{""watts"":900,', `Z,"shop","door",,"'=1+1;'=2,<img`]) assert.ok(rows.some((row) => row.includes(cells)), `${rows}`);

    for (const name of ['van', 'home']) await tab.getByLabel('Choose a site').selectOption(name);
    await tab.reload();
    await tab.getByText('8 readings').waitFor();
    assert.deepEqual(await chartLines(tab), ['home -1.5 -1.5 -1.5', 'van -3.5 -3.5 -3.5']);
    await tab.getByLabel('To', { exact: true }).fill('2020-01-01');
    await tab.getByText('The first day is after the last one.').waitFor();
    assert.deepEqual(faults, []);
  });

  test('a viewer sees a site’s devices and values, and cannot change the fleet', async (context) => {
    const { tab, faults, close } = await openAsViewer(server);
    context.after(close);
    await tab.locator('.tiles').getByRole('link', { name: 'home' }).click();
    await buttonOf(tab, 'meter').waitFor();
    await tab.getByText('watts 200').waitFor();
    assert.equal(await tab.getByRole('button', { name: /^(Add|Replace|Retire)/ }).count(), 0);
    assert.deepEqual(faults.filter((fault) => !fault.includes('401')), []);
  });

  test('the users of the fleet file are listed with their sites', async (context) => {
    const { tab, faults } = await openOverview(context);
    await show(tab, 'users', 'At the sites');
    await tab.getByRole('row', { name: 'sensor' }).getByText('home, shop, van').waitFor();
    await checkBothSizes(tab, 'fleet-users');
    assert.deepEqual(faults, []);
  });

  test('a command is not among a site’s values', async (context) => {
    const { tab, faults } = await openOverview(context);
    const command = (/** @type {string} */ topic, /** @type {string} */ payload) => server.post('/v1/publish', { topic: `sites.home.${topic}`, encoding: 'text', payload });
    await command('door', 'open sesame');
    await show(tab, `sites/${boards.home.id}`, 'watts 200');
    await command('lamp', JSON.stringify({ [MARKUP]: MARKUP }));
    const commands = tab.getByRole('table', { name: 'Commands' });
    for (const text of ['open sesame', 'lamp']) await commands.getByText(text).waitFor();
    const values = await tab.getByRole('table', { name: 'Values' }).innerText();
    assert.ok(/door\s+closed/.test(values) && !/sesame|lamp/.test(values) && values.includes('air.celsius -1.5'), values);
    await checkBothSizes(tab, 'fleet-site-commands');
    assert.deepEqual([await tab.locator('img, #injected').count(), faults], [0, []]);
  });

  test('the overview counts readings, and the chart draws states and quoted numbers or says why not', async (context) => {
    const { tab, faults } = await openOverview(context);
    const plug = await signIn(boards.home, 'plug', 'sensor', PASSWORD);
    const messages = { power: ['ON', 'off', 'ON'], contact: ['{"shut":true}', '{"shut":false}'], volts: ['{"v":"229.5"}', '{"v":"n/a"}', '{"v":"231"}'], note: [MARKUP] };
    for (const [topic, payloads] of Object.entries(messages)) for (const payload of payloads) await plug.publish(topic, payload);
    await tab.locator('.legend li', { hasText: /stored from other nodes (?!0\/s)\d/ }).waitFor();
    await until('the history has them', async () => (await server.get('/v1/logs/history?name=readings&pattern=sites.home.note')).entries.length);
    for (const [topic, text, line] of [['power', '3 readings', 'ON OFF ON'], ['contact', '2 readings', 'false false true'], ['volts', 'leaves out 1 message', '231 229.5 231']]) {
      await show(tab, `history?sites=home&topic=${topic}`, text);
      assert.deepEqual(await chartLines(tab), [`home ${line}`]);
    }
    await show(tab, 'history?sites=home&topic=note', 'There is no chart');
    await tab.getByText('The log “readings” holds').waitFor();
    await checkBothSizes(tab, 'fleet-history-text');
    await show(tab, 'coordination?show=logs', 'readings');
    await tab.getByRole('row', { name: 'readings' }).getByRole('cell').nth(3).getByText(/\w/).waitFor();
    assert.deepEqual([await tab.locator('img, #injected').count(), faults], [0, []]);
  });

  test('how do I add a site?', async (context) => {
    const { tab, faults, click, dialog } = await openOverview(context);
    await click(buttonOf(tab, 'Add a site'));
    await dialog.getByLabel('Name').fill('barn; reboot');
    await tab.keyboard.press('Enter');
    await dialog.getByRole('alert').getByText('A name has').waitFor();
    await dialog.getByLabel('Name').fill('barn');
    await click(buttonOf(dialog, 'Create the command'));
    await dialog.getByText('systemctl restart macula').waitFor();
    await checkBothSizes(tab, 'fleet-add-site');
    const barn = await followCommand(tab, 'barn');
    await untilCurrent(barn);
    await (await signIn(barn, 'scale', 'sensor', PASSWORD)).publish('hay', '412 kg');
    await click(dialog.getByRole('link', { name: 'Open its page' }));
    await tab.getByRole('row', { name: 'hay' }).getByText('412 kg').waitFor();
    assert.deepEqual(faults, []);
  });

  test('a waiting board is approved using only the keyboard', async (context) => {
    writeFileSync(join(mesh.home, 'approval.toml'), await server.run('fleet', 'image', '--approval', '--name-from', 'node'));
    const { tab, faults, dialog } = await openOverview(context);
    const boat = await startBoard('boat', 'approval.toml');
    await tab.getByText('1 board waits for your decision.').waitFor();
    // Stopped, the board does not lengthen the pause between its requests.
    await boat.kill();
    await checkBothSizes(tab, 'fleet-overview-waiting');
    await reach(tab, 'Add a site');
    await tab.keyboard.press('Enter');
    await buttonOf(dialog, 'Approve boat').waitFor();
    await checkBothSizes(tab, 'fleet-add-site-waiting');
    await reach(tab, 'Approve boat');
    await tab.keyboard.press('Enter');
    await dialog.getByText('Approved.').waitFor();
    await startBoard('boat', 'approval.toml');
    await untilCurrent(boat);
    assert.deepEqual(faults, []);
  });

  test('a board is replaced after a confirmation, which can be taken back', async (context) => {
    const { tab, faults, dialog } = await openOverview(context);
    await buttonOf(tab, 'Add a site').click();
    await dialog.getByLabel('Name').fill('Van');
    await tab.keyboard.press('Enter');
    await buttonOf(dialog, 'Replace its board …').click();
    await checkBothSizes(tab, 'fleet-replace');
    assert.ok(!(await rowOf(boards.van)).is_being_replaced);
    await buttonOf(dialog, 'Replace').click();
    await buttonOf(dialog, 'Create the command').click();
    await dialog.getByText('Waiting for van').waitFor();
    await show(tab, `sites/${boards.van.id}`, 'This board is being replaced.');
    await buttonOf(tab, 'Keep this board').click();
    await tab.getByText('This board is being replaced.').waitFor({ state: 'detached' });
    assert.equal((await server.get('/v1/mesh/tickets')).find((/** @type {any} */ { roles }) => roles.includes('scope.van')).state, 'withdrawn');
    await buttonOf(tab, 'Replace the board …').click();
    await buttonOf(dialog, 'Replace').click();
    await buttonOf(dialog, 'Create the command').click();
    await untilCurrent(await followCommand(tab, 'spare'));
    await dialog.getByText('van is online.').waitFor();
    await until('the old board is retired', async () => !(await rowOf(boards.van)));
    assert.deepEqual(faults, []);
  });
});

/** @param {TestContext} context @param {number} size */
async function openGenerated(context, size) {
  const generated = generatedFleet(size);
  const served = await serveLarge(openMesh.nodes[0], generated.members, generated);
  const { tab, faults, close } = await openTab(browser, { timezoneId });
  context.after(() => close().then(served.close));
  await tab.goto(served.address);
  return { tab, faults };
}

test('the pages of a generated fleet of 200 sites lead to its problems', async (context) => {
  const { tab, faults } = await openGenerated(context, 200);
  await tab.getByText('4 sites need attention.').waitFor();
  await tab.getByText(/^van-5 .*stopped answering\.$/).waitFor();
  await checkBothSizes(tab, '200-overview');
  await tab.getByRole('link', { name: 'All 200 sites' }).click();
  await tab.getByRole('row', { name: 'shop-2 ' }).getByText('rolled back').waitFor();
  await checkBothSizes(tab, '200-sites');
  await tab.getByRole('link', { name: 'shop-2 ' }).click();
  await tab.getByText('the site has ["meter/#"]').waitFor();
  assert.equal(await tab.locator('mark').count(), 1);
  const devices = tab.locator('.devices tbody tr');
  assert.match(await devices.first().innerText(), /plug-11.*17/s, 'a device with refused messages comes first');
  await checkBothSizes(tab, '200-site');
  await buttonOf(tab, 'Show all 12 clients').click();
  assert.equal(await devices.count(), 12);
  await tab.getByRole('link', { name: 'History', exact: true }).click();
  await buttonOf(tab, 'Yesterday').click();
  await tab.getByText('864 readings').waitFor();
  await tab.getByText(/holds 30 days .* lose their oldest readings: barn-3 /).waitFor();
  await checkBothSizes(tab, '200-history');

  tab.setDefaultTimeout(BULK_TIMEOUT_MS);
  await tab.getByLabel('Choose a site').selectOption('All sites');
  await tab.getByText('57,312 readings').waitFor();
  await tab.getByText('The table has the newest 50,000.').waitFor();
  await tab.getByText('the first 6 of 199 sites').waitFor();
  assert.equal((await downloaded(tab, () => buttonOf(tab, 'Export CSV').click())).length, 1 + 199 * 288);
  assert.deepEqual(faults, []);
});

test('the chart covers all readings of its period, also at a node that cannot tell how far its log reaches', async (context) => {
  const { tab, faults } = await openGenerated(context, 10);
  const total = 120_000;
  await tab.route(/logs\/usage/, (route) => route.fulfill({ status: 404, json: { error: { code: 'not_found', message: 'no such route' } } }));
  await tab.route(/logs\/history/, (route) => {
    const query = new URL(route.request().url()).searchParams;
    const from = Number(query.get('from'));
    const [since, until] = ['since', 'until'].map((name) => Date.parse(query.get(name) ?? ''));
    // The newest readings come first, as when a site's backlog arrives late.
    const entries = Array.from({ length: 10_000 }, (_, at) => from + at).map((offset) => ({
      offset, encoding: 'text', payload: String({ 0: 7, 3: 900, 119_990: -40 }[offset] ?? 20 + (offset % 5)),
      message: { topic: 'sites.van-1.watts', publisher: '', published_ms: Math.floor(until - ((offset + 1) * (until - since)) / total) },
    }));
    return route.fulfill({ json: { entries, next: from + entries.length, end: total, first: 0 } });
  });
  tab.setDefaultTimeout(BULK_TIMEOUT_MS);
  await show(tab, 'history?sites=van-1&from=2024-03-01&to=2024-03-30', '120,000 readings');
  assert.deepEqual(await chartLines(tab), ['van-1 7 -40 900']);
  await tab.getByText('the minimum and maximum of each 1 h').waitFor();
  const band = await tab.locator('path.range').evaluate((/** @type {SVGPathElement} */ path) => {
    const { width, height } = path.getBBox();
    return { width, height, points: path.getAttribute('d')?.split('L').length ?? 0 };
  });
  assert.ok(band.width > 995 && band.height === 100 && band.points <= 1600, JSON.stringify(band));
  await checkBothSizes(tab, 'history-month');
  assert.deepEqual(faults.filter((fault) => !/404.*logs\/usage/.test(fault)), []);
});

test('events name nodes, requests and topics as an operator knows them', async (context) => {
  const generated = generatedFleet(10);
  // The generated ids all begin alike, and are not in base32.
  const van = ''.padEnd(52, 'van');
  generated.members[1].id = van;
  /** @type {[string, Record<string, string>, string][]} */
  const cases = [
    ['remote_change', { peer: van, user: '', request: 'PUT /v1/fleet', outcome: '200 OK' }, 'van-1 asked this node to apply a fleet file.'],
    ['remote_change', { peer: van, user: 'anna', request: 'POST /v1/publish topic="a.b"', outcome: '403 Forbidden' },
      'van-1 asked this node to publish a message (a/b), on behalf of anna, without success: 403 Forbidden.'],
    ['fleet_applied', { user: van }, 'A fleet file was applied by van-1.'],
    ['peer_forbidden', { peer: van, what: `node ${van.slice(0, 10)} (van-1) may not publish to \`sites.shop.door\`; see \`scope.export\`` },
      'may not publish to sites/shop/door; see scope.export.'],
  ];
  const events = cases.map(([event, fields], number) => ({ number, at_ms: Date.now(), level: 'info', layer: 'node', event, text: event, fields }));
  const served = await serveLarge(openMesh.nodes[0], generated.members, { ...generated, views: { ...generated.views, events: () => events.map((it) => [String(it.number), it]) } });
  const { tab, close } = await openTab(browser);
  context.after(() => close().then(served.close));
  await tab.goto(served.address);
  for (const [, , sentence] of cases) await tab.locator('.latest').getByText(sentence).waitFor();
  assert.ok(!(await tab.locator('.latest').innerText()).includes(van.slice(0, 10)));
});

test('a generated fleet of 1,000 sites has small pages, and a site’s page asks no other site', async (context) => {
  const { tab, faults } = await openGenerated(context, 1000);
  for (const [page, text] of [['overview', '20 sites need attention.'], ['sites', '10 missing, 990 alive']]) {
    await show(tab, page, text);
    assert.ok((await tab.locator('main *').count()) < 1200, page);
  }
  await tab.getByLabel('Filter by name').fill('shop-902');
  /** @type {string[]} */
  const asked = [];
  tab.on('request', (request) => /\/v1\/(sites|remote|gateways)/.test(request.url()) && asked.push(request.url()));
  await tab.getByRole('link', { name: 'shop-902' }).click();
  await tab.locator('mark').waitFor();
  assert.deepEqual([asked.length, asked.filter((url) => !url.includes('902/')), faults], [6, [], []]);
});
