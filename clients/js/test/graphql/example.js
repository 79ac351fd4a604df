// Tests of the GraphQL example page in a browser.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { gateway, mesh, openPage } from '../fixture.js';

test('the GraphQL example shows retained and live values as text', async (context) => {
  const [kitchen, attic] = mesh.nodes;
  await kitchen.run('publish', 'home.guest', '<b>Ben</b>', '--retain');
  const tab = await openPage(context, `example/graphql.html?gateway=http://${gateway}`);
  await tab.getByRole('row', { name: 'home.guest <b>Ben</b>' }).waitFor();

  await attic.run('publish', 'home.attic.temperature', '18.5');
  await tab.getByRole('row', { name: 'home.attic.temperature 18.5' }).waitFor();

  await tab.getByRole('textbox', { name: 'Topic' }).fill('home.fan');
  await tab.getByRole('textbox', { name: 'Value' }).fill('"high"');
  await tab.getByRole('button', { name: 'Publish' }).click();
  await tab.getByRole('row', { name: 'home.fan "high"' }).waitFor();
  assert.match(await kitchen.run('retained', 'home.fan'), /high/);

  await tab.getByRole('textbox', { name: 'Value' }).fill('');
  await tab.getByRole('button', { name: 'Publish' }).click();
  await tab.getByRole('row', { name: 'home.fan' }).waitFor({ state: 'detached' });

  await tab.getByRole('textbox', { name: 'Topic' }).fill('$SYS/broker/uptime');
  await tab.getByRole('button', { name: 'Publish' }).click();
  await tab.getByRole('status').filter({ hasText: 'reserved' }).waitFor();
});
