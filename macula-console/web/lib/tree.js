// The tree of topics, with one row per visible level.

import { line, retainedBadge } from './contents.js';
import { draw, h } from './dom.js';
import { ago, bytes, count, number } from './format.js';
import { icon } from './icons.js';
import { sorted, sortable } from './order.js';
import { clearButton } from './retained.js';
import { to } from './route.js';
import { spelled, spelling } from './spelling.js';
import { table, wordMatcher } from './table.js';
import { button, empty } from './ui.js';

/** @typedef {import('../types.d.ts').TopicInUse} TopicInUse */

/**
 * A level of the tree. The totals cover the level and everything below it.
 * @typedef {object} Branch
 * @property {string} path the canonical topic
 * @property {string[]} levels the levels as they were written
 * @property {Map<string, Branch>} [children] by canonical segment
 * @property {TopicInUse} [topic] present if the level is itself a topic
 * @property {number} topics
 * @property {number} retained
 * @property {number} messages
 * @property {number} at_ms
 */

/** Maximum number of topics for which the tree starts expanded. */
const EXPANDED_TOPICS_MAX = 60;

/** Maximum depth that is indented, so that deep levels stay readable. */
const INDENT_MAX = 12;

/**
 * The expanded state of a tree: a default, and the branches that differ from it.
 * @typedef {{byDefault?: boolean, toggled: Map<string, boolean>}} Expansion
 */

/** State of the unfiltered tree, which is preserved while the user visits a topic. @type {Expansion} */
const browsing = { toggled: new Map() };

/** Searchable text of each row. @type {WeakMap<TopicInUse, string>} */
const texts = new WeakMap();

/** @param {TopicInUse} row */
function textOf(row) {
  const text = texts.get(row) ?? `${row.name} ${row.levels.join('/')} ${line(row)}`.toLowerCase();
  texts.set(row, text);
  return text;
}

/**
 * @param {string} path
 * @param {string[]} levels
 * @returns {Branch}
 */
const newBranch = (path, levels) => ({ path, levels, topics: 0, retained: 0, messages: 0, at_ms: 0 });

/** Builds the tree and returns its root. @param {TopicInUse[]} rows */
function build(rows) {
  const root = newBranch('', []);
  for (const row of rows) {
    let branch = root;
    row.topic.split('.').forEach((segment, depth) => {
      const children = (branch.children ??= new Map());
      if (!children.has(segment)) children.set(segment, newBranch(depth ? `${branch.path}.${segment}` : segment, row.levels.slice(0, depth + 1)));
      branch = children.get(segment);
      branch.topics += 1;
      branch.retained += Number(row.retained_ms !== undefined);
      branch.messages += row.messages;
      branch.at_ms = Math.max(branch.at_ms, row.at_ms);
    });
    branch.topic = row;
  }
  return root;
}

/** Returns a branch's full name, with slashes if dots would be ambiguous. @param {Branch} branch */
const fullName = ({ topic, levels }) =>
  (topic ? spelled(topic.name) : levels.join(spelling.hasSlashes || levels.some((level) => !level || level.includes('.')) ? '/' : '.'));

/** @param {Branch} branch */
function valueCell({ topic, children, topics, retained }) {
  const totals = children && h('small', {}, count(topics, 'topic'), retained > 0 && `, ${number(retained)} retained`);
  if (!topic) return totals;
  const mark = topic.retained_ms !== undefined && retainedBadge();
  const placeholder = topic.truncated ? topic.payload === '' && 'large value' : !topic.bytes && 'empty';
  return [mark, ' ', placeholder ? h('small', {}, placeholder) : line(topic), ' ', totals];
}

/**
 * Creates the tree. Only the rows in view are rendered.
 * @param {{realm?: string, tools: import('./dom.js').Child, signal: AbortSignal}} options
 */
export function topicTree({ realm, tools, signal }) {
  /** @type {TopicInUse[]} */
  let rows = [];
  /** Search results start expanded. @type {Expansion} */
  let searching = { byDefault: true, toggled: new Map() };
  const expansion = () => (list.words.trim() ? searching : browsing);
  const isExpanded = (/** @type {Branch} */ { path }) => expansion().toggled.get(path) ?? expansion().byDefault ?? true;

  /** @type {(branch: Branch, expanded: boolean) => void} */
  const expand = ({ path }, expanded) => {
    expansion().toggled.set(path, expanded);
    show();
  };
  const expandAll = (/** @type {boolean} */ byDefault) => {
    Object.assign(expansion(), { byDefault, toggled: new Map() });
    show();
  };

  const nameCell = (/** @type {Branch} */ branch) => {
    const { path, levels, topic, children } = branch;
    const label = levels[levels.length - 1] || h('small', {}, 'empty level');
    const toggle = children && button([icon('expand'), !topic && h('span', {}, label)], () => expand(branch, !isExpanded(branch)),
      { class: topic ? 'toggle' : 'toggle open', 'aria-expanded': String(isExpanded(branch)), 'aria-label': `${fullName(branch)} subtree`, title: fullName(branch) });
    const link = topic && h('a', { class: 'open', href: to('topics', [path], { realm }), 'aria-label': fullName(branch), title: fullName(branch) }, label);
    const onkeydown = (/** @type {KeyboardEvent} */ event) => {
      if (!children || event.altKey || (event.key !== 'ArrowLeft' && event.key !== 'ArrowRight')) return;
      event.preventDefault();
      expand(branch, event.key === 'ArrowRight');
    };
    const style = { '--depth': Math.min(levels.length - 1, INDENT_MAX) };
    return h('div', { class: 'branch', style, onkeydown }, toggle ?? h('span', { class: 'toggle' }), link);
  };
  const clearCell = (/** @type {Branch} */ branch) => branch.retained > 0
    && clearButton({ pattern: branch.children ? `${branch.path}.#` : branch.path, name: fullName(branch), realm, signal });

  /** @type {import('./table.js').Table<Branch>} */
  const list = table({
    label: 'Topics in use',
    columns: /** @type {import('./table.js').Column<Branch>[]} */ ([
      { title: 'Topic', show: nameCell, kind: 'mono', width: '30%' },
      { title: 'Last value', show: valueCell, kind: 'mono' },
      { title: 'Size', show: ({ topic }) => topic && bytes(topic.bytes), kind: 'number', width: '7rem', wide: 'wider' },
      { title: 'Messages', show: ({ messages }) => number(messages), kind: 'number', width: '6.5rem', wide: true },
      { title: 'Age', show: ({ topic, at_ms }) => ((topic?.at_ms ?? at_ms) ? ago(topic?.at_ms ?? at_ms) : 'unknown'), kind: 'number', width: '7.5rem' },
      { title: 'Retained', show: clearCell, width: '6.5rem', wide: true },
    ]),
    key: ({ path }) => path,
    filter: 'Filter topics and values',
    onsearch() {
      searching = { byDefault: true, toggled: new Map() };
      show();
    },
    tools: [tools, button('Expand all', () => expandAll(true)), button('Collapse all', () => expandAll(false))],
    empty: empty('Nothing has been published since you opened this page, and no topic has a retained value.',
      'Topics appear here as messages are published.'),
  });

  function show() {
    const matches = wordMatcher(list.words);
    const matching = list.words.trim() ? rows.filter((row) => matches(textOf(row))) : rows;
    /** @type {Branch[]} */
    const visible = [];
    const add = (/** @type {Branch} */ { children }) => {
      for (const child of sorted([...(children?.values() ?? [])], ({ levels }) => sortable(levels[levels.length - 1]))) {
        visible.push(child);
        if (child.children && isExpanded(child)) add(child);
      }
    };
    add(build(matching));
    list.update(visible);
    draw(list.count, matching.length < rows.length && `${number(matching.length)} of `, count(rows.length, 'topic'));
  }

  return {
    element: list.element,
    update(/** @type {TopicInUse[]} */ topics) {
      rows = topics;
      if (rows.length) browsing.byDefault ??= rows.length <= EXPANDED_TOPICS_MAX;
      show();
    },
  };
}
