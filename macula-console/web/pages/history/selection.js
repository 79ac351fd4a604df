// The sites, topic and period that the history page shows. They are kept in the URL.

import { draw, h } from '../../lib/dom.js';
import { input } from '../../lib/form.js';
import { day, nodeNow } from '../../lib/format.js';
import { icon } from '../../lib/icons.js';
import { SERIES_MAX } from '../../lib/intervals.js';
import { note } from '../../lib/route.js';
import { button, field } from '../../lib/ui.js';

/** Stands for all sites in a list of scopes. */
export const ALL_SITES = '+';

/** Stands for topics by their full names, whether or not they belong to a scope. */
export const WHOLE_MESH = '#';

const LABELS = new Map([[ALL_SITES, 'All sites'], [WHOLE_MESH, 'Whole mesh']]);

/** Number of sites that a large fleet starts with. */
const INITIAL_SITES = 3;

/** Each period's label, and its first and last day counted back from today. @type {[string, number, number][]} */
const PERIODS = [['Today', 0, 0], ['Yesterday', 1, 1], ['7 days', 6, 0], ['30 days', 29, 0]];

/** @typedef {{sites: string[], topic: string, from: string, to: string}} Selection the dates are inclusive, in the browser's time zone */

/** Returns the start of a later or earlier day. Days differ in length. @param {string} date @param {number} [days] */
export function midnight(date, days = 0) {
  const start = new Date(`${date}T00:00`);
  return start.setDate(start.getDate() + days);
}

/** @param {number} days */
const daysAgo = (days) => day(midnight(day(nodeNow()), -days));

/** Opens a closed list, in which each arrow key or letter would add a site. @param {KeyboardEvent} event */
function openList(event) {
  const list = /** @type {HTMLSelectElement} */ (event.target);
  if (!list.showPicker || event.ctrlKey || event.metaKey || event.altKey || !/^(\w|Arrow.*)$/.test(event.key)) return;
  event.preventDefault();
  list.showPicker();
}

/**
 * Creates the controls.
 * @param {URLSearchParams} params
 * @param {string[]} scopes
 * @param {() => void} onChange
 */
export function selectionForm(params, scopes, onChange) {
  const initial = scopes.length > SERIES_MAX ? scopes.slice(0, INITIAL_SITES) : [scopes.length ? ALL_SITES : WHOLE_MESH];
  /** @type {Selection} */
  const selection = { sites: params.get('sites')?.split(',') ?? initial, topic: params.get('topic') ?? '', from: params.get('from') ?? daysAgo(0), to: params.get('to') ?? daysAgo(0) };
  const bound = (/** @type {'topic' | 'from' | 'to'} */ name, /** @type {object} */ attributes) => {
    const element = input(name, selection[name], { ...attributes, onchange: () => element.value !== selection[name] && change({ [name]: element.value }) });
    return element;
  };
  const inputs = { topic: bound('topic', { placeholder: 'All, or a filter such as meter/+', list: 'found-topics' }), from: bound('from', { type: 'date' }), to: bound('to', { type: 'date' }) };
  const adder = h('select', { 'aria-label': 'Choose a site', onchange: addSite, onkeydown: openList },
    h('option', { value: '' }, 'Choose a site …'), [...LABELS.keys(), ...scopes].map((scope) => h('option', { value: scope }, LABELS.get(scope) ?? scope)));
  const chips = h('span', { class: 'summary' });
  const periods = h('div', { class: 'summary' });

  function addSite() {
    const others = LABELS.has(adder.value) ? [] : selection.sites.filter((scope) => !LABELS.has(scope) && scope !== adder.value);
    if (adder.value) change({ sites: [...others, adder.value] });
    adder.value = '';
  }

  function removeSite(/** @type {string} */ removed) {
    const sites = selection.sites.filter((scope) => scope !== removed);
    change({ sites: sites.length ? sites : [ALL_SITES] });
    adder.focus();
  }

  function change(/** @type {Partial<Selection>} */ changes) {
    Object.assign(selection, changes);
    for (const [name, value] of Object.entries(changes)) note(name, String(value));
    show();
    onChange();
  }

  function show() {
    for (const name of /** @type {const} */ (['topic', 'from', 'to'])) if (inputs[name].value !== selection[name]) inputs[name].value = selection[name];
    draw(chips, selection.sites.map((scope) => (LABELS.has(scope) ? h('span', { class: 'chip chosen' }, LABELS.get(scope))
      : button([scope, icon('close')], () => removeSite(scope), { class: 'chip chosen', 'aria-label': `Remove ${scope}` }))));
    draw(periods, PERIODS.map(([label, first, last]) => button(label, () => change({ from: daysAgo(first), to: daysAgo(last) }),
      { class: 'chip', 'aria-pressed': String(selection.from === daysAgo(first) && selection.to === daysAgo(last)) })));
  }

  show();
  const element = h('section', { class: 'card selection', 'aria-label': 'Selection' },
    h('div', {}, field('Topic', inputs.topic), field('From', inputs.from), field('To', inputs.to)),
    h('div', {}, scopes.length > 0 && [adder, chips], periods));
  return { element, selection, change };
}
