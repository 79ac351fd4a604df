// Entry point: signs in, renders the layout, and opens the page named in the URL.

import { site } from './lib/api.js';
import { draw, h } from './lib/dom.js';
import { time } from './lib/format.js';
import { icon } from './lib/icons.js';
import { contact, rows } from './lib/live.js';
import { followNames } from './lib/names.js';
import { drawMenu, menuButton, nav, openMenu } from './lib/nav.js';
import { pressed } from './lib/palette.js';
import { followScrolling, here, scrollBack, to } from './lib/route.js';
import { enter } from './lib/session.js';
import { drawSiteNotice, loadSwitcher, siteNotice } from './lib/switcher.js';
import { failure, prose } from './lib/ui.js';
import { pages } from './pages/index.js';

/** @typedef {import('./types.d.ts').Status} Status */

const banner = h('div', { class: 'banner', role: 'status' });
const heading = h('h1', { tabindex: -1 });
const tools = h('div', { class: 'summary' });
const content = h('div', { class: 'page' });
const nodeName = h('span', { class: 'name' });

/** @type {Status | undefined} */
let status;
/** @type {AbortController | undefined} */
let opened;

/** Shows a banner while the connection to the node is lost. */
function drawContact() {
  const isLost = contact.state === 'lost';
  drawMenu(here().page || pages[0].name, status);
  document.body.classList.toggle('lost', isLost);
  if (!isLost) return draw(banner);
  const title = status ? `Lost contact with ${status.label ?? status.name}` : `The ${site ? 'site' : 'node'} is not responding`;
  const siteAdvice = site ? `${contact.error?.message ?? 'no answer'}. Retrying every few seconds.` : undefined;
  const advice = siteAdvice ?? contact.error?.hint ?? 'Retrying every few seconds. On its host, run `macula_ctl nodes` to check that the node is running, or `macula_ctl console` to reopen this page if its port has changed.';
  draw(banner, icon('warning'), h('div', {},
    h('p', {}, h('strong', {}, title), status && [' since ', time(contact.heard), '. The data below may be out of date.']), h('p', {}, prose(advice))));
}

function drawTitle() {
  document.title = [heading.textContent, status?.label ?? status?.name ?? 'Macula'].join(' · ');
  draw(nodeName, status?.label ?? status?.name ?? 'Macula');
  drawSiteNotice(status);
}

async function openPage() {
  const { page: name, path, params } = here();
  const page = name ? pages.find((page) => page.name === name) : pages[0];
  opened?.abort();
  const { signal } = (opened = new AbortController());
  const root = h('div', { class: `of-${page?.name ?? 'none'}` });
  const title = (/** @type {import('./lib/dom.js').Child[]} */ ...parts) => {
    if (signal.aborted) return;
    draw(heading, ...parts);
    drawTitle();
  };
  title(page?.title ?? 'Page not found');
  tools.replaceChildren();
  content.replaceChildren(root);
  drawMenu(page?.name, status);
  if (!page) return draw(root, h('p', {}, 'The console has no page ', h('q', {}, name), '. ', h('a', { href: to('overview') }, 'Go to the overview')));
  try {
    await page.open(root, { path, params, signal, heading: title, actions: (...parts) => signal.aborted || draw(tools, ...parts) });
  } catch (error) {
    if (!signal.aborted) root.append(failure(error));
  }
}

function drawFrame() {
  const skip = (/** @type {Event} */ event) => {
    event.preventDefault();
    heading.focus();
  };
  document.body.replaceChildren(
    h('a', { class: 'skip', href: '#content', onclick: skip }, 'Skip to content'),
    h('header', { class: 'top' }, menuButton, nodeName), nav,
    h('div', { class: 'side' }, banner, h('main', { id: 'content' }, siteNotice, h('div', { class: 'title' }, heading, tools), content)));
  drawMenu(here().page || pages[0].name, status);
}

function start() {
  followNames();
  void loadSwitcher().then(drawTitle);
  followScrolling();
  rows('node', (all) => {
    status = all.get('node');
    drawMenu(here().page || pages[0].name, status);
    drawTitle();
  });
  contact.addEventListener('change', drawContact);
  addEventListener('keydown', pressed);
  addEventListener('hashchange', () => {
    openMenu(false);
    void openPage();
    scrollBack();
    // Move keyboard and screen reader focus to the start of the new page.
    heading.focus({ preventScroll: true });
  });
  void openPage();
}

await enter(drawFrame, start);
