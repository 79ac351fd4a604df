// Switches the console to another member of the mesh, and says which one it shows.

import { get, LOCAL, site } from './api.js';
import { draw, h } from './dom.js';
import { id as short } from './format.js';
import { sortable, sorted } from './order.js';
import { session } from './session.js';
import { button } from './ui.js';

/** @typedef {import('../types.d.ts').Status} Status */

/** The control in the menu. It stays empty unless there are sites that the user may look at. */
export const switcher = h('div', { class: 'switcher' });

/** The line above each page while the console shows a site. */
export const siteNotice = h('div', { class: 'site-notice', role: 'note' });

/** Name of the node that serves the console. */
let ownName = 'this node';

/**
 * Loads the console for a member.
 * @param {string} id an empty string for the node that serves the console
 * @param {string} [page] a URL fragment
 */
export const showSite = (id, page = '#/') => location.assign(`${location.pathname}${id && `?site=${encodeURIComponent(id)}`}${page}`);

/** Lists the sites, and again whenever the user is about to choose one. */
export async function loadSwitcher() {
  if (!session.canSwitchSite) return;
  const select = h('select', {
    'aria-label': 'Site',
    onchange: () => showSite(select.value, location.hash.split('/').slice(0, 2).join('/')),
    onpointerenter: () => void fill(select).catch(() => null),
    onfocus: () => void fill(select).catch(() => null),
  });
  if (await fill(select).catch(() => false)) draw(switcher, select);
}

/**
 * Lists the live members, and returns whether there is a choice.
 * @param {HTMLSelectElement} select
 */
async function fill(select) {
  const [status, members, names] = await Promise.all(['status', 'members', 'labels'].map((route) => get(`${LOCAL}/v1/${route}`)));
  ownName = names[status.id] ?? status.name;
  const ids = new Set([...members.map((/** @type {{id: string}} */ member) => member.id), site]);
  const others = [...ids].filter((id) => id && id !== status.id).map((id) => ({ id, name: names[id] ?? short(id) }));
  const choices = [{ id: '', name: `${ownName} (this node)` }, ...sorted(others, ({ name }) => sortable(name))];
  // Replacing the options closes an open list.
  if (choices.map(({ id }) => id).join() !== [...select.options].map(({ value }) => value).join()) {
    draw(select, choices.map(({ id, name }) => h('option', { value: id, selected: id === site }, name)));
  }
  return Boolean(status.access?.closed) && others.length > 0;
}

/** @param {Status | undefined} status the status of the site, once it has answered */
export function drawSiteNotice(status) {
  if (!site) return;
  const rights = status && (session.isOperator ? ' Changes are logged there.' : ' It can only be read from here.');
  draw(siteNotice, h('p', {}, 'This is the site ', h('strong', {}, status?.label ?? status?.name ?? short(site)), '.', rights, ' ',
    button(`Back to ${ownName}`, () => showSite(''), { class: 'compact' })));
}
