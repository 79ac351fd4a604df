// Headless browser setup, and the checks that every console page must pass.

import assert from 'node:assert/strict';
import { mkdirSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';

import { chromium } from 'playwright-core';

/** Source of the accessibility checker, for injection into pages. */
const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');

/** Directory for screenshots. None are taken if it is unset. */
const pictures = process.env.MACULA_PICTURES;

/** Flags that keep the browser from contacting other hosts. */
const OFFLINE_FLAGS = ['--disable-quic', '--disable-background-networking', '--disable-component-update', '--disable-sync'];

/** Maximum time to wait for an element. */
const TIMEOUT_MS = 15_000;

export const WIDE = { width: 1280, height: 800 };
export const PHONE = { width: 360, height: 740 };

export async function openBrowser() {
  return chromium.launch({ executablePath: process.env.MACULA_BROWSER ?? '/usr/bin/chromium', args: OFFLINE_FLAGS });
}

/**
 * Opens a tab that records errors and unexpected dialogs.
 * @param {import('playwright-core').Browser} browser
 * @param {{colorScheme?: 'light' | 'dark', viewport?: {width: number, height: number}, timezoneId?: string}} [options]
 */
export async function openTab(browser, options = {}) {
  const context = await browser.newContext({ viewport: WIDE, reducedMotion: 'reduce', ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  const tab = await context.newPage();
  /** @type {string[]} */
  const faults = [];
  tab.on('pageerror', (error) => faults.push(`error: ${error.stack}`));
  tab.on('console', (message) => message.type() === 'error' && faults.push(`console: ${message.text()} (${message.location().url})`));
  tab.on('dialog', (dialog) => {
    faults.push(`a dialog was opened: ${dialog.message()}`);
    dialog.dismiss().catch(() => {});
  });
  return { tab, faults, close: () => context.close() };
}

/**
 * Fails if the page overflows horizontally or has accessibility violations.
 * @param {import('playwright-core').Page} tab
 * @param {string} name
 */
export async function checkAccessibility(tab, name) {
  await saveScreenshot(tab, name);
  const overflow = await tab.evaluate(() => {
    const wide = document.documentElement.clientWidth;
    if (document.documentElement.scrollWidth <= wide) return null;
    const outside = [...document.querySelectorAll('body *')].filter((element) => element.getBoundingClientRect().right > wide + 1);
    return outside.slice(0, 5).map((element) => `${element.tagName}.${element.className}`);
  });
  assert.equal(overflow, null, `${name} is wider than the screen`);
  // Inject through the debugger, because the page's content security policy blocks other scripts.
  await tab.evaluate(axe);
  const { violations } = await tab.evaluate(() => /** @type {any} */ (globalThis).axe.run(document, { resultTypes: ['violations'] }));
  const found = violations.map((/** @type {any} */ { id, help, nodes }) => {
    const places = nodes.slice(0, 3).map((/** @type {any} */ node) => `${node.target}: ${node.failureSummary}`);
    return `${id} (${help})\n  ${places.join('\n  ')}`;
  });
  assert.deepEqual(found, [], `${name} has accessibility violations`);
}

/**
 * @param {import('playwright-core').Page} tab
 * @param {string} name
 */
export async function saveScreenshot(tab, name) {
  if (!pictures) return;
  mkdirSync(pictures, { recursive: true });
  await tab.screenshot({ path: join(pictures, `${name}.png`), fullPage: await tab.evaluate(() => !document.querySelector('dialog[open], tr.space')) });
}

/** Maximum number of Tab presses when looking for a control. */
const TABS_MAX = 120;

/**
 * Focuses a control using only the Tab key, and fails if it is unreachable.
 * @param {import('playwright-core').Page} tab
 * @param {string} name the control's accessible name, or a prefix of it
 */
export async function reach(tab, name) {
  /** @type {string[]} */
  const met = [];
  for (let presses = 0; presses < TABS_MAX; presses += 1) {
    await tab.keyboard.press('Tab');
    const at = await tab.evaluate(() => {
      const element = /** @type {HTMLElement & {labels?: NodeListOf<HTMLElement>}} */ (document.activeElement);
      const seen = element.getBoundingClientRect();
      const label = element.getAttribute('aria-label') ?? element.labels?.[0]?.innerText ?? element.innerText ?? element.querySelector('title')?.textContent;
      return { label: label.trim(), isSeen: seen.width > 0 && seen.height > 0 };
    });
    if (at.label.startsWith(name) && at.isSeen) return;
    met.push(at.label.split('\n')[0]);
  }
  assert.fail(`${name} cannot be reached with the keyboard: ${met}`);
}
