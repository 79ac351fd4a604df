// Realm selection for nodes that belong to several realms.

import { draw, h } from './dom.js';
import { rows } from './live.js';
import { to } from './route.js';

/** @typedef {import('../types.d.ts').Context} Context */

/**
 * Renders a realm selector that reopens the page. It is empty if the node has only one realm.
 * @param {string} page
 * @param {Context} context
 */
export function realmChoice(page, { path, params, signal }) {
  const container = h('span', { class: 'realms' });
  const others = Object.fromEntries(params);
  const onchange = (/** @type {Event} */ event) => {
    location.hash = to(page, path, { ...others, realm: /** @type {HTMLSelectElement} */ (event.target).value });
  };
  rows('node', (all) => {
    /** @type {string[]} */
    const realms = all.get('node')?.realms ?? [];
    const chosen = params.get('realm') ?? realms[0];
    const option = (/** @type {string} */ realm) => h('option', { value: realm, selected: realm === chosen }, realm);
    draw(container, realms.length > 1 && h('label', {}, 'Realm ', h('select', { onchange }, realms.map(option))));
  }, signal);
  return container;
}

/**
 * Returns the name of a live view, scoped to the selected realm.
 * @param {string} view
 * @param {URLSearchParams} params
 */
export const inRealm = (view, params) => [view, params.get('realm')].filter(Boolean).join(' ');
