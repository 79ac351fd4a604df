// Shows a JSON object as its fields.

import { line } from '../../lib/contents.js';
import { h } from '../../lib/dom.js';
import { contentOf, fieldsOf } from '../../lib/fields.js';

/** Maximum number of fields that are shown, and of characters for each name and value. */
const SHOWN_MAX = 16;
const CHARS_MAX = 60;

/** @param {string} text */
const cut = (text) => (text.length > CHARS_MAX ? `${text.slice(0, CHARS_MAX)}…` : text);

/** Renders the fields of a JSON object, and any other payload as it is. @param {import('../../lib/fields.js').Message} message */
export function shownFields(message) {
  const content = contentOf(message);
  if (!content || typeof content !== 'object' || Array.isArray(content) || !Object.keys(content).length) return line(message);
  const fields = [...fieldsOf(content, (value) => value)];
  // JavaScript has rounded such a number.
  if (fields.some(([, value]) => typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER)) return line(message);
  const field = (/** @type {[string, unknown]} */ [name, value]) =>
    [h('span', { class: 'header' }, h('b', {}, cut(name)), ' ', cut(typeof value === 'string' ? value : JSON.stringify(value))), ' '];
  return [fields.slice(0, SHOWN_MAX).map(field), fields.length > SHOWN_MAX && h('small', {}, 'and more')];
}
