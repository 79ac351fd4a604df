// A table that shows only its first rows until it is expanded, so that the sections below it stay in view.

import { draw, h } from './dom.js';
import { number } from './format.js';
import { table, wordMatcher } from './table.js';
import { button } from './ui.js';

const COLLAPSED_ROWS = 8;

/**
 * Creates the table, which keeps the order of its rows and is hidden while it has none.
 * @template R
 * @param {import('./table.js').Options<R>} options
 * @param {(row: R) => string} textOf returns the text that the filter searches
 */
export function shortTable(options, textOf) {
  /** @type {R[]} */
  let rows = [];
  let isExpanded = false;
  const noun = options.label.toLowerCase();
  const toggle = button('', () => {
    isExpanded = !isExpanded;
    show();
  });
  const list = table({ ...options, filter: `Filter ${noun}`, param: noun, onsearch: show, tools: toggle });
  function show() {
    const matches = wordMatcher(list.words);
    const matching = list.words ? rows.filter((row) => matches(textOf(row).toLowerCase())) : rows;
    list.element.hidden = !rows.length;
    list.element.classList.toggle('few', rows.length <= COLLAPSED_ROWS && !list.words);
    list.update(isExpanded ? matching : matching.slice(0, COLLAPSED_ROWS));
    toggle.hidden = matching.length <= COLLAPSED_ROWS;
    draw(toggle, isExpanded ? 'Show fewer' : ['Show all ', number(matching.length), h('span', { class: 'sr-only' }, ` ${noun}`)]);
  }
  show();
  return {
    element: list.element,
    update(/** @type {R[]} */ all) {
      rows = all;
      show();
    },
  };
}
