// Benchmark of the console's load time and update cost. It prints results and asserts nothing.

import { openBrowser, openTab } from './browser.js';
import { CHANGING, MEMBERS, serveLarge, TOPICS } from './large.js';
import { Mesh } from './mesh.js';

/** Number of measured visits per scenario. */
const VISITS = 15;

/** Duration of the update measurement. */
const WATCHED_S = 10;

/** Selector for the main content of both the overview and the baseline page. */
const CONTENT = '.figure, pre';

/**
 * Records when an element is first painted. Runs inside the page.
 * @param {string} wanted
 */
function noteShown(wanted) {
  const look = new MutationObserver(() => {
    if (!document.querySelector(wanted)) return;
    look.disconnect();
    requestAnimationFrame(() => setTimeout(() => document.documentElement.setAttribute('data-shown', String(performance.now()))));
  });
  look.observe(document, { childList: true, subtree: true });
}

/**
 * Returns the times of first paint and of the main content, in ms since navigation started.
 * @param {import('playwright-core').Page} tab
 * @param {string} address
 */
async function visit(tab, address) {
  await tab.goto('about:blank');
  await tab.goto(address);
  await tab.locator('[data-shown]').waitFor({ state: 'attached' });
  return tab.evaluate(() => ({
    painted: performance.getEntriesByName('first-contentful-paint')[0]?.startTime ?? NaN,
    shown: Number(document.documentElement.dataset.shown),
  }));
}

/** @param {number[]} values */
const median = (values) => [...values].sort((a, b) => a - b)[values.length >> 1];

/** @param {number[]} values */
const figure = (values) => `${Math.round(median(values))} (${Math.round(Math.min(...values))})`.padStart(16);

/**
 * @param {import('playwright-core').Browser} browser
 * @param {import('./mesh.js').Node} node
 */
async function measureVisits(browser, node) {
  const visits = /** @type {Record<string, {painted: number, shown: number}[]>} */ ({ 'baseline (one word)': [], 'first visit with sign-in': [], 'repeat visit': [] });
  const [word, first, again] = Object.values(visits);
  // The first visit warms up the browser and is not counted.
  for (let at = 0; at <= VISITS; at += 1) {
    const address = /^http\S+/m.exec(await node.run('console', '--print'))?.[0] ?? '';
    const plain = await openTab(browser);
    await plain.tab.addInitScript(noteShown, CONTENT);
    word.push(await visit(plain.tab, new URL('/health/live', address).href));
    await plain.close();
    const { tab, close } = await openTab(browser);
    await tab.addInitScript(noteShown, CONTENT);
    first.push(await visit(tab, address));
    again.push(await visit(tab, new URL('/', address).href));
    await close();
  }
  console.log(`ms to first paint and to content: median (fastest) of ${VISITS}`);
  for (const [name, all] of Object.entries(visits)) {
    const counted = all.slice(1);
    console.log(name.padEnd(30), figure(counted.map(({ painted }) => painted)), figure(counted.map(({ shown }) => shown)));
  }
}

/**
 * @param {import('playwright-core').Browser} browser
 * @param {import('./mesh.js').Node} node
 */
async function measureUpdates(browser, node) {
  const large = await serveLarge(node);
  console.log(`main thread ms per second, with ${MEMBERS} members and ${TOPICS} topics, of which ${CHANGING} change`);
  for (const page of ['members', 'topics']) {
    const { tab, close } = await openTab(browser);
    await tab.goto(`${large.address}#/${page}`);
    await tab.locator('.count').getByText(',000').waitFor();
    const debuggee = await tab.context().newCDPSession(tab);
    await debuggee.send('Performance.enable');
    const busy = async () => (await debuggee.send('Performance.getMetrics')).metrics.find(({ name }) => name === 'TaskDuration')?.value ?? NaN;
    /** @type {number[]} */
    const seconds = [];
    for (let before = await busy(); seconds.length < WATCHED_S;) {
      await tab.waitForTimeout(1000);
      const after = await busy();
      seconds.push((after - before) * 1000);
      before = after;
    }
    console.log(page.padEnd(30), figure(seconds));
    await close();
  }
  large.close();
}

const [mesh, browser] = await Promise.all([Mesh.start({ kitchen: [] }), openBrowser()]);
try {
  await measureVisits(browser, mesh.nodes[0]);
  await measureUpdates(browser, mesh.nodes[0]);
} finally {
  await Promise.all([browser.close(), mesh.stop()]);
}
