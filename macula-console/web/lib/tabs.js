// Tabs and collapsible sections.

import { h } from './dom.js';
import { to } from './route.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * Renders tab links. The selected tab is stored in the URL and defaults to the first.
 * @param {string} page
 * @param {import('../types.d.ts').Context} context
 * @param {[string, string][]} parts pairs of URL name and title
 */
export function tabs(page, { path, params }, parts) {
  const others = Object.fromEntries(params);
  const current = params.get('show') ?? parts[0][0];
  const link = (/** @type {[string, string]} */ [name, title], /** @type {number} */ at) =>
    h('a', { href: to(page, path, { ...others, show: at ? name : '' }), 'aria-current': name === current && 'page' }, title);
  return h('div', { class: 'tabs' }, parts.map(link));
}

/**
 * Renders a section that is initially collapsed.
 * @param {string} title
 * @param {...Child} children
 */
export const folded = (title, ...children) => h('details', { class: 'card' }, h('summary', {}, title), ...children);
