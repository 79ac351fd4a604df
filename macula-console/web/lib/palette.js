// The "Go to …" palette, which searches pages, nodes and topics.

import { pages } from '../pages/index.js';
import { draw, h } from './dom.js';
import { icon } from './icons.js';
import { to } from './route.js';

/** @typedef {import('../types.d.ts').Found} Found */

const SHOWN_MAX = 12;

/** @type {Found[]} */
let found = [];
let chosen = 0;

const list = h('ul', { role: 'listbox', id: 'found', 'aria-label': 'Results' });
const input = h('input', {
  type: 'text', role: 'combobox', placeholder: 'Search pages, nodes and topics', 'aria-label': 'Go to', 'aria-controls': 'found', 'aria-expanded': 'true', autocomplete: 'off', spellcheck: 'false',
  oninput: () => search(), onkeydown: press,
});
const dialog = h('dialog', { class: 'palette', 'aria-label': 'Go to', onclick: (/** @type {Event} */ event) => event.target === dialog && dialog.close() }, input, list,
  h('p', { class: 'about' }, h('kbd', {}, '↑'), ' ', h('kbd', {}, '↓'), ' to select, ', h('kbd', {}, 'Enter'), ' to open. On a page, ', h('kbd', {}, '/'), ' focuses the table filter.'));

export function openPalette() {
  if (!dialog.isConnected) document.body.append(dialog);
  if (dialog.open) return;
  input.value = '';
  search();
  dialog.showModal();
  input.focus();
}

/** Handles global keyboard shortcuts. @param {KeyboardEvent} event */
export function pressed(event) {
  const isTyping = event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
  if ((event.ctrlKey || event.metaKey) && event.key.toLowerCase() === 'k') {
    event.preventDefault();
    openPalette();
  } else if (event.key === '/' && !isTyping && !event.ctrlKey && !event.altKey) {
    const filter = /** @type {HTMLElement | null} */ (document.querySelector('main input[type=search]'));
    if (filter) event.preventDefault();
    filter?.focus();
  }
}

function search() {
  const text = input.value.trim();
  const matches = (/** @type {string} */ title) => title.toLowerCase().includes(text.toLowerCase());
  const places = pages.filter(({ title }) => matches(title)).map(({ name, title, icon }) => ({ title, icon: icon ?? name, href: to(name) }));
  found = [...places, ...(text ? pages.flatMap((page) => page.search?.(text) ?? []) : [])].slice(0, SHOWN_MAX);
  chosen = 0;
  drawFound();
}

function drawFound() {
  const option = (/** @type {Found} */ place, /** @type {number} */ at) =>
    h('li', { role: 'option', id: `found-${at}`, 'aria-selected': String(at === chosen), onclick: () => go(at) },
      icon(place.icon ?? 'search'), h('span', {}, place.title), place.hint && h('small', {}, place.hint));
  draw(list, found.length ? found.map(option) : h('li', { role: 'option', 'aria-disabled': 'true', 'aria-selected': 'false' }, 'No results.'));
  input.setAttribute('aria-activedescendant', found.length ? `found-${chosen}` : '');
  list.querySelector('[aria-selected=true]')?.scrollIntoView({ block: 'nearest' });
}

/** @param {KeyboardEvent} event */
function press(event) {
  const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (event.key === 'Enter') go(chosen);
  else if (by && found.length) chosen = (chosen + by + found.length) % found.length;
  else return;
  event.preventDefault();
  drawFound();
}

/** @param {number} at */
function go(at) {
  if (!found[at]) return;
  dialog.close();
  location.hash = found[at].href;
}
