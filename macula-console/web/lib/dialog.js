// Modal dialogs.

import { h } from './dom.js';
import { button } from './ui.js';

/**
 * Opens a modal dialog. A click beside it does not close it, because that could discard input or a ticket.
 * @param {string} title
 * @param {import('./dom.js').Child} content
 * @param {AbortSignal} signal closes the dialog
 */
export function openDialog(title, content, signal) {
  const close = () => dialog.close();
  const onclose = () => {
    signal.removeEventListener('abort', close);
    dialog.remove();
  };
  const dialog = h('dialog', { class: 'details', 'aria-label': title, onclose },
    h('div', { class: 'inside' }, h('header', {}, h('h2', {}, title), button('Close', close)), content));
  signal.addEventListener('abort', close);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}
