// Forms that send a request to the node and show the result.

import { draw, h } from './dom.js';
import { session } from './session.js';
import { failure } from './ui.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * Creates a form that shows its result below the fields. Ctrl+Enter submits it from any field. Viewers cannot
 * submit it unless `isForViewers` is set.
 * @param {string} action label of the submit button
 * @param {Child} fields
 * @param {(values: Record<string, string>, form: HTMLFormElement) => Promise<Child>} send returns the result to display
 * @param {{label?: string, more?: Child, isForViewers?: boolean}} [options]
 */
export function form(action, fields, send, { label = action, more, isForViewers = false } = {}) {
  const isForbidden = !isForViewers && !session.isOperator;
  const answer = h('div', { class: 'answer', 'aria-live': 'polite' });
  const submit = h('button', { type: 'submit', class: 'main', disabled: isForbidden }, action);
  let sent = 0;
  const onsubmit = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const own = ++sent;
    const values = /** @type {Record<string, string>} */ (Object.fromEntries(new FormData(element)));
    submit.setAttribute('aria-busy', 'true');
    const shown = await send(values, element).catch(failure);
    if (own !== sent) return;
    submit.removeAttribute('aria-busy');
    answer.replaceChildren();
    draw(answer, shown);
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key === 'Enter' && (event.ctrlKey || event.metaKey) && !isForbidden) element.requestSubmit();
  };
  const element = h('form', { class: 'form', 'aria-label': label, onsubmit, onkeydown }, fields,
    h('div', { class: 'actions' }, submit, isForbidden ? h('small', {}, 'Requires the operator role.') : more), answer);
  return element;
}

/**
 * @param {string} name
 * @param {string} [value]
 * @param {import('./dom.js').Attributes} [more]
 */
export const input = (name, value = '', more = {}) =>
  h('input', { name, value, autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false', ...more });

/**
 * @param {string} name
 * @param {[string, string][]} options pairs of value and label
 * @param {string} [chosen]
 */
export const select = (name, options, chosen) =>
  h('select', { name }, options.map(([value, text]) => h('option', { value, selected: value === chosen }, text)));

/**
 * @param {string} name
 * @param {Child} text
 * @param {boolean} [checked]
 */
export const checkbox = (name, text, checked = false) =>
  h('label', { class: 'check' }, h('input', { type: 'checkbox', name, checked }), ' ', text);
