// Subscriptions and procedures of all nodes in a realm.

import { draw, h } from './dom.js';
import { count, number } from './format.js';
import { rows } from './live.js';
import { nameOf, node } from './names.js';
import { inRealm, realmChoice } from './realms.js';
import { to } from './route.js';
import { spelled } from './spelling.js';
import { table } from './table.js';
import { failure } from './ui.js';

/** @typedef {import('../types.d.ts').SurveyedNode} SurveyedNode */
/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').SurveyEntry & {node: string, key: string}} Found */

/** Maximum number of nodes named in a warning. */
const NAMED_MAX = 3;

/**
 * Calls `take` with all subscriptions or procedures in the selected realm. Returns an element that warns if
 * the list is incomplete.
 * @param {Context} context
 * @param {boolean} procedures
 * @param {(found: Found[]) => void} take
 */
export function survey({ params, signal }, procedures, take) {
  const note = h('div', { class: 'about' });
  rows(inRealm('survey', params), (all, { error }) => {
    const nodes = /** @type {SurveyedNode[]} */ ([...all.values()]);
    const found = nodes.flatMap(({ node: id, entries }) => entries.map((entry, at) => ({ ...entry, node: id, key: `${id} ${at}` })));
    take(found.filter((entry) => entry.procedure === procedures));
    const [silent, cut] = [nodes.filter((each) => each.silent), nodes.filter((each) => each.cut)];
    draw(note, error ? failure(error) : [
      cut.length > 0 && h('p', {}, 'The lists from ', cut.slice(0, NAMED_MAX).map((each) => [node(each.node), ' ']),
        cut.length > NAMED_MAX && `and ${count(cut.length - NAMED_MAX, 'other node')} `, 'may be truncated. ',
        h('a', { href: to('trace', [procedures ? 'call' : 'publish']) }, 'Trace a name'), ' to see all of its matches.'),
      silent.length > 0 && h('p', {}, `The list may be incomplete: ${number(silent.length)} of ${count(nodes.length, 'node')} did not report. `,
        silent.slice(0, NAMED_MAX).map((each) => [node(each.node), ': ', each.silent, '. '])),
    ]);
  }, signal);
  return note;
}

/**
 * Renders all subscriptions with their queue lengths and losses.
 * @param {Context} context
 */
export function subscriptions(context) {
  const realm = context.params.get('realm') ?? undefined;
  const list = table({
    label: 'Subscriptions',
    columns: /** @type {import('./table.js').Column<Found>[]} */ ([
      { title: 'Pattern', show: (row) => spelled(row.name), kind: 'mono' },
      { title: 'Node', show: (row) => node(row.node), by: (row) => nameOf(row.node), width: '11rem' },
      { title: 'Filter', show: (row) => row.filter, kind: 'mono', wide: true },
      { title: 'Group', show: (row) => row.group, wide: true, width: '8rem' },
      { title: 'Queued', show: (row) => number(row.waiting), by: (row) => row.waiting, kind: 'number', width: '6rem', wide: true },
      { title: 'Lost', show: (row) => (row.lost ? h('strong', { class: 'bad' }, number(row.lost)) : 0), by: (row) => row.lost, kind: 'number', width: '5.5rem' },
    ]),
    key: (row) => row.key,
    href: (row) => to('topics', [row.name], { realm, filter: row.filter }),
    filter: 'Filter subscriptions',
    tools: realmChoice('topics', context),
    empty: 'No subscriptions.',
  });
  return [survey(context, false, (found) => list.update(found)), list.element];
}
