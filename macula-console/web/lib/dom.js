// Creates and updates DOM elements. Strings always become text nodes and are never parsed as markup.

/** @typedef {string | number | Node | null | undefined | boolean | Child[]} Child */
/** @typedef {Record<string, any>} Attributes */

/** Key under which an element stores the event handlers that this module assigned to it. */
const HANDLERS = Symbol('handlers');

const SVG = 'http://www.w3.org/2000/svg';

/** Invisible characters and bidirectional text controls. */
const HIDDEN = /(?![\n\t])[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/gu;

/** Allowed link targets. Other schemes, such as `javascript:`, could execute code. */
const ADDRESS = /^(#|https?:\/\/)/;

/**
 * Replaces invisible characters with their code point, as in `⟨U+0007⟩`.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(HIDDEN, (character) => `⟨U+${character.charCodeAt(0).toString(16).toUpperCase().padStart(4, '0')}⟩`);
}

/**
 * Creates an HTML element. Attributes starting with `on` are event handlers, and `style` is an object.
 * Attributes that are false, null or undefined are omitted.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function h(tag, attributes, ...children) {
  return build(document.createElement(tag), attributes, children);
}

/**
 * Creates an SVG element. Attributes work as in `h`.
 * @template {keyof SVGElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {SVGElementTagNameMap[T]}
 */
export function svg(tag, attributes, ...children) {
  return build(/** @type {SVGElementTagNameMap[T]} */ (document.createElementNS(SVG, tag)), attributes, children);
}

/**
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Attributes | undefined} attributes
 * @param {Child[]} children
 */
function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith('on')) handle(element, name, value);
    else if (name === 'style') Object.entries(value).forEach(([key, to]) => element.style.setProperty(key, String(to)));
    else if (name === 'href' && !ADDRESS.test(value)) throw new Error(`unsupported link target: ${value}`);
    else element.setAttribute(name, value === true ? '' : name === 'value' ? value : visible(String(value)));
  }
  element.append(...nodes(children));
  return element;
}

/**
 * @param {any} element
 * @param {string} name
 * @param {(event: any) => void} handler
 */
function handle(element, name, handler) {
  element[name] = handler;
  (element[HANDLERS] ??= {})[name] = handler;
}

/**
 * @param {Child[]} children
 * @returns {Node[]}
 */
function nodes(children) {
  const all = /** @type {any[]} */ (children).flat(Infinity);
  const shown = all.filter((child) => child !== null && child !== undefined && typeof child !== 'boolean');
  return shown.map((child) => (child instanceof Node ? child : document.createTextNode(visible(String(child)))));
}

/**
 * Updates the children of `parent` in place, reusing matching nodes to preserve focus, selection and scroll
 * position. Call it whenever the data changes. Children with a `data-key` are matched by key, even if they
 * move. Stateful elements, such as tables, should be inserted once, outside the redrawn subtree.
 * @param {Element} parent
 * @param {...Child} children
 */
export function draw(parent, ...children) {
  reconcile(parent, nodes(children));
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof Element ? node.getAttribute('data-key') : null);

/**
 * @param {Element} parent
 * @param {Node[]} wanted
 */
function reconcile(parent, wanted) {
  const keyed = new Map();
  for (const child of parent.children) {
    const key = keyOf(child);
    if (key !== null) keyed.set(key, child);
  }
  let at = parent.firstChild;
  for (const node of wanted) {
    const key = keyOf(node);
    const known = node.parentNode === parent ? node : key !== null ? keyed.get(key) : at && keyOf(at) === null ? at : null;
    if (!known || known.nodeName !== node.nodeName) {
      parent.insertBefore(node, at);
      continue;
    }
    // If the current node was removed or reordered, move it instead of the match: moving a node drops its
    // focus.
    if (at && known === at.nextSibling) parent.appendChild(at);
    else if (known !== at) parent.insertBefore(known, at);
    at = known.nextSibling;
    if (known !== node) copy(known, node);
  }
  while (at) {
    const next = at.nextSibling;
    parent.removeChild(at);
    at = next;
  }
}

/**
 * Updates `old` to match `node`.
 * @param {any} old
 * @param {any} node
 */
function copy(old, node) {
  if (!(node instanceof Element)) {
    if (old.data !== /** @type {Text} */ (node).data) old.data = /** @type {Text} */ (node).data;
    return;
  }
  // Preserve state that the user controls.
  const isUserState = (/** @type {string} */ name) => name === 'open' || name === 'value' || name === 'checked';
  for (const { name } of [...old.attributes]) {
    if (!node.hasAttribute(name) && !isUserState(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) === value || isUserState(name)) continue;
    if (name === 'style') old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  const handlers = /** @type {any} */ (node)[HANDLERS] ?? {};
  for (const name of Object.keys(old[HANDLERS] ?? {})) if (!(name in handlers)) old[name] = null;
  Object.assign(old, handlers);
  old[HANDLERS] = handlers;
  reconcile(old, [...node.childNodes]);
}
