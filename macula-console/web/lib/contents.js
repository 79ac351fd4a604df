// Input and display of payloads and headers.

import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { PAYLOAD_MAX, payload as text } from './format.js';
import { badge, button, copy, field } from './ui.js';

/** @typedef {import('../types.d.ts').Payload} Payload */

/**
 * Parses user input as JSON, falling back to text. JSON is sent verbatim to keep large numbers exact.
 * @param {string} typed
 * @returns {Payload}
 */
export function typed(typed) {
  try {
    JSON.parse(typed);
    return { encoding: 'json', payload: null, text: typed };
  } catch {
    return { encoding: 'text', payload: typed };
  }
}

/**
 * Renders a payload with a copy button. A long payload is cut, and another button shows all of it.
 * @param {Payload} payload
 * @param {string} [what] completes the button's label
 */
export function content(payload, what = 'the content') {
  const shown = text(payload);
  const showAll = () => {
    const left = new AbortController();
    window.addEventListener('hashchange', () => left.abort(), { once: true });
    openDialog('Content', wholeContent(payload), left.signal);
  };
  return h('div', {}, box(payload, shown, what), shown.length > PAYLOAD_MAX && h('p', { class: 'more' }, button('Show all', showAll, { class: 'compact' })));
}

/** Renders all of a payload, however long it is. @param {Payload} payload */
export const wholeContent = (payload) => h('div', { class: 'whole' }, box(payload, text(payload, false, Infinity), 'the value'));

/**
 * @param {Payload} payload
 * @param {string} shown
 * @param {string} what
 */
function box(payload, shown, what) {
  const copied = payload.encoding === 'json' ? (payload.text ?? JSON.stringify(payload.payload)) : payload.payload;
  return h('div', { class: 'content' }, h('pre', { tabindex: 0, 'data-encoding': payload.encoding }, shown), copy(copied, what));
}

/** Renders the badge of a retained value. On a phone it is one letter, which leaves room for the value. */
export const retainedBadge = () => badge('retained', [h('span', { class: 'wide' }, 'retained'), h('abbr', { class: 'small', title: 'retained' }, 'R')]);

/** Maximum number of characters in a single-line preview. */
const LINE_MAX = 200;

/** @param {Payload} payload */
export function line(payload) {
  const shown = text(payload, true);
  return shown.length > LINE_MAX ? `${shown.slice(0, LINE_MAX)}…` : shown;
}

/**
 * @param {Record<string, string> | undefined} headers
 */
export const headerList = (headers) =>
  Object.entries(headers ?? {}).map(([name, value]) => h('span', { class: 'header' }, h('b', {}, name), ' ', value));

/**
 * Parses headers entered one per line, as in `kind: order`.
 * @param {string} typed
 * @returns {Record<string, string>}
 */
export function typedHeaders(typed) {
  const lines = typed.split('\n').filter((each) => each.trim());
  return Object.fromEntries(lines.map((each) => {
    const at = each.indexOf(':');
    if (at < 1) throw new Error(`invalid header “${each}”: expected a name and a value, as in “kind: order”`);
    return [each.slice(0, at).trim(), each.slice(at + 1).trim()];
  }));
}

/** @param {string} [value] @param {string} [label] */
export const contentField = (value = '', label = 'Content') =>
  field(label, h('textarea', { name: 'payload', rows: 3, spellcheck: 'false' }, value), 'JSON or plain text');

/** @param {string} [value] */
export const headersField = (value = '') =>
  field('Headers', h('textarea', { name: 'headers', rows: 1, spellcheck: 'false', placeholder: 'kind: order' }, value), 'one per line');
