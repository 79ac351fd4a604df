// Clearing of retained values.

import { post } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { count, number } from './format.js';
import { session } from './session.js';
import { spelled } from './spelling.js';
import { button, failure, toast } from './ui.js';

/** @typedef {import('../types.d.ts').MatchingCleared} MatchingCleared */
/** @typedef {{pattern: string, name: string, realm?: string, signal: AbortSignal, done?: () => void}} Target */

const ROUTE = '/v1/retained/clear';

const INCOMPLETE = 'Some nodes did not respond, so more values may exist.';

/**
 * Renders a button that clears the retained values that match a pattern, after confirmation. Viewers get none.
 * @param {Target} target
 */
export const clearButton = (target) => session.isOperator
  && button('Clear …', () => confirmClear(target), { class: 'compact', 'aria-label': `Clear retained values of ${target.name}` });

/** @param {Target} target */
async function confirmClear({ pattern, name, realm, signal, done }) {
  const content = h('div', { class: 'stack' }, h('p', { class: 'about' }, 'Looking up the values …'));
  const dialog = openDialog(`Clear the retained values of ${name}?`, content, signal);
  const clear = async () => {
    const { cleared, failed } = /** @type {MatchingCleared} */ (await post(ROUTE, { pattern, realm }));
    dialog.close();
    toast(`${count(cleared, 'retained value')} cleared. ${failed ? INCOMPLETE : ''}`);
    done?.();
    return null;
  };
  try {
    const { matched, examples, failed } = /** @type {MatchingCleared} */ (await post(ROUTE, { pattern, realm, dry_run: true }));
    const warning = failed > 0 && h('p', { class: 'notice', 'data-tone': 'warning' }, INCOMPLETE);
    const consequences = [
      h('p', {}, 'The values are deleted on all nodes, and cannot be restored. Subscribers get an empty message on each topic.'),
      h('ul', { class: 'mono wrap' }, examples.map((topic) => h('li', {}, spelled(topic))),
        matched > examples.length && h('li', {}, `and ${number(matched - examples.length)} more`)),
      warning,
    ];
    content.replaceChildren(matched ? form(`Clear ${count(matched, 'value')}`, consequences, clear) : h('div', {}, h('p', {}, 'There is no retained value.'), warning));
  } catch (error) {
    content.replaceChildren(failure(error));
  }
}
