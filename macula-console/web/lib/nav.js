// The navigation menu: page links, the node's name and health, and console settings.

import { groups, pages } from '../pages/index.js';
import { draw, h } from './dom.js';
import { compact } from './format.js';
import { icon } from './icons.js';
import { contact } from './live.js';
import { openPalette } from './palette.js';
import { to } from './route.js';
import { session, signOut } from './session.js';
import { spelling, toggleSpelling } from './spelling.js';
import { switcher } from './switcher.js';
import { button, healthOf } from './ui.js';

/** @typedef {import('../types.d.ts').Page} Page */
/** @typedef {import('../types.d.ts').Status} Status */

export const nav = h('nav', { 'aria-label': 'Pages', id: 'pages' });

/** Opens the menu on screens that are too narrow for a sidebar. */
export const menuButton = button(icon('menu'), () => openMenu(), {
  class: 'plain', 'aria-label': 'Pages', 'aria-controls': 'pages', 'aria-expanded': 'false',
});

/** @param {boolean} [isOpen] toggles the menu if omitted */
export function openMenu(isOpen = !document.body.classList.contains('navigating')) {
  document.body.classList.toggle('navigating', isOpen);
  menuButton.setAttribute('aria-expanded', String(isOpen));
}

const brand = h('a', { class: 'brand', href: to('overview') });
const foot = h('div', { class: 'foot' });

/** Links are created once and updated in place. */
const links = pages.map((page) => {
  const amount = h('span', { class: 'amount', 'aria-hidden': 'true' });
  return { page, amount, link: h('a', { href: to(page.name) }, icon(page.icon ?? page.name), page.title, amount) };
});

nav.append(brand, switcher, ...groups.map(({ title, isFolded, pages }) => {
  const list = h('ul', {}, links.filter(({ page }) => pages.includes(page)).map(({ link }) => h('li', {}, link)));
  return isFolded ? h('details', {}, h('summary', {}, title), list) : h('section', {}, title && h('h2', {}, title), list);
}), foot);

/**
 * @param {string | undefined} current the page that is open
 * @param {Status | undefined} status
 */
export function drawMenu(current, status) {
  const health = contact.state === 'lost' ? 'no contact' : status && healthOf(status)[0];
  draw(brand, h('span', { class: 'mark', 'aria-hidden': 'true' }), h('span', { class: 'name' }, status?.label ?? status?.name ?? 'Macula'),
    health && h('span', { class: 'health', 'data-state': health }, health));
  for (const { page, amount, link } of links) {
    if (page.name === current && !link.hasAttribute('aria-current')) link.closest('details')?.setAttribute('open', '');
    if (page.name === current) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
    const found = status && page.count?.(status);
    draw(amount, found !== undefined && compact(found));
  }
  draw(foot,
    button([icon('search'), 'Go to …', h('kbd', {}, 'Ctrl K')], openPalette, { class: 'plain' }),
    button([icon('theme'), 'Toggle theme'], toggleTheme, { class: 'plain' }),
    button([icon('topics'), spelling.hasSlashes ? 'Use dots in topics' : 'Use slashes in topics'], toggleSpelling, { class: 'plain' }),
    session.canSignOut && button([icon('out'), 'Sign out'], signOut, { class: 'plain', title: `You are signed in as ${session.name}` }));
}

function toggleTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  root.dataset.theme = isDark ? 'light' : 'dark';
  try {
    localStorage.setItem('macula.theme', root.dataset.theme);
  } catch {
    // Storage is unavailable, so the theme lasts only until the page is closed.
  }
}
