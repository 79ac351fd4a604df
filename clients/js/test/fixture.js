// The mesh that the tests share, and a web server for the example pages.

import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { after, before } from 'node:test';

import { chromium } from 'playwright-core';
import { WebSocket } from 'ws';

import { Mesh, until } from '../../../macula-console/web/test/mesh.js';
import { connect } from '../macula.js';

const PAGES = new URL('../', import.meta.url);
const TYPES = { html: 'text/html', js: 'text/javascript' };

/** The nodes `kitchen` and `attic`. */
export let mesh;

/** Address of the gateway on `kitchen`. */
export let gateway;

let pages;

before(async () => {
  pages = createServer(async ({ url }, response) => {
    const { pathname } = new URL(url, 'http://pages');
    response.setHeader('content-type', TYPES[pathname.split('.').pop()] ?? 'text/plain');
    response.end(await readFile(new URL(`.${pathname}`, PAGES)).catch(() => ''));
  });
  pages.listen(0, '127.0.0.1');
  await once(pages, 'listening');
  process.env.MACULA_GATEWAY_ORIGINS = origin();
  process.env.MACULA_GATEWAY_HTTP = '127.0.0.1:0';
  mesh = await Mesh.start({ kitchen: [], attic: [] });
  gateway = await gatewayAddress(mesh.nodes[0]);
});

after(async () => {
  pages?.close();
  await mesh?.stop();
});

const origin = () => `http://127.0.0.1:${pages.address().port}`;

/** Returns the address of a node's HTTP listener, which changes when the node restarts. */
export function gatewayAddress(node) {
  return until(`${node.name} has a gateway`, async () => {
    const { doors } = await node.get('/v1/status');
    return doors?.find(({ key }) => key === 'gateway.http')?.addr;
  });
}

/** Connects a client that is closed when the test ends. */
export async function client(context, where = `ws://${gateway}`, options = {}) {
  const connected = await connect(where, { WebSocket, ...options });
  context.after(() => connected.close());
  return connected;
}

/** Starts a node outside the shared mesh, which the test may reconfigure or kill. It stops when the test ends. */
export async function separateNode(context) {
  const separate = await Mesh.start({ cellar: [] });
  context.after(() => separate.stop());
  return separate.nodes[0];
}

/** Opens a page of this package in a browser that is closed when the test ends. */
export async function openPage(context, path) {
  const browser = await chromium.launch({ executablePath: process.env.MACULA_BROWSER ?? '/usr/bin/chromium' });
  context.after(() => browser.close());
  const tab = await browser.newPage();
  await tab.goto(`${origin()}/${path}`);
  return tab;
}
