// Display names of nodes.

import { draw, h } from './dom.js';
import { id as short, presence } from './format.js';
import { rows } from './live.js';
import { to } from './route.js';

/** @typedef {{name?: string, label?: string, scope?: string, state: string}} LiveName */

/** @type {Map<string, LiveName>} */
let names = new Map();

/** Keeps all node names on the page up to date. */
export function followNames() {
  rows('names', (all) => {
    names = all;
    for (const link of /** @type {NodeListOf<HTMLElement>} */ (document.querySelectorAll('.node'))) fill(link);
  });
}

/**
 * Returns a node's certified scope, or else its name, or else its shortened id.
 * @param {string} id
 */
export const nameOf = (id) => names.get(id)?.label ?? names.get(id)?.name ?? short(id);

/** Returns all members and absent sites by id, without the retired ones. */
export const knownNodes = () => new Map([...names].filter(([, { state }]) => state !== 'retired'));

/** Returns the id of the known node that has this id or short id. @param {string} prefix */
export const idStartingWith = (prefix) => (names.has(prefix) ? prefix : [...names.keys()].find((id) => id.startsWith(prefix)));

/** Returns the scope in a node's certificate, `null` if it has none, or `undefined` if the node is unknown. @param {string} id */
export function scopeOf(id) {
  const known = names.get(id);
  return known && known.state !== 'retired' ? known.scope ?? null : known?.scope;
}

/**
 * Renders a node's name and status without a link, for use inside another link.
 * @param {string} id
 */
export function nodeLabel(id) {
  const element = h('span', { class: 'node', 'data-node': id, title: id });
  fill(element);
  return element;
}

/**
 * Renders a link to a node, with its name and status.
 * @param {string} id
 */
export function node(id) {
  const link = h('a', { class: 'node', href: to('sites', [id]), 'data-node': id, title: id });
  fill(link);
  return link;
}

/** @param {HTMLElement} element */
function fill(element) {
  const id = /** @type {string} */ (element.dataset.node);
  const known = names.get(id);
  const state = known?.state ?? 'unknown';
  const isSeen = state === 'alive' || state === 'unknown';
  draw(element, h('span', { class: 'dot', 'data-state': state }), h('span', { class: known?.label ?? known?.name ? 'name' : 'name mono' }, nameOf(id)),
    !isSeen && h('span', { class: 'sr-only' }, ` (${presence(state)})`));
}
