// Plugins page: the deployed WebAssembly plugins, and each one's options, status per node and log.

import { del, get, post } from '../lib/api.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { bytes, duration, number, time } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { node } from '../lib/names.js';
import { to } from '../lib/route.js';
import { operatorsOnly, session } from '../lib/session.js';
import { spelled } from '../lib/spelling.js';
import { poll } from '../lib/stream.js';
import { table } from '../lib/table.js';
import { badge, button, card, empty, facts, failure, prose, toast } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').Plugin} Plugin */
/** @typedef {import('../types.d.ts').PluginCondition} Condition */
/** @typedef {import('../types.d.ts').PluginStatus & {id: string, condition: Condition}} NodeRow */
/** @typedef {import('../types.d.ts').PluginLogLine & {index: number}} LogRow */

/** Interval between refreshes of the log. */
const LOG_PERIOD_MS = 2000;

/** Number of hexadecimal digits of a module's hash that are shown. */
const HASH_CHARS = 12;

/** Badge colour of each condition, with the most urgent first. @type {Map<Condition, string>} */
const CONDITIONS = new Map([['failed', 'failed'], ['failing', 'failed'], ['outdated', 'warning'], ['starting', 'none'], ['offline', 'none'], ['standby', 'none'], ['running', 'ok']]);

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'plugins',
  title: 'Plugins',
  open: (root, context) => (context.path.length ? openPlugin(root, context) : openList(root, context)),
};

/** @type {(root: HTMLElement, context: Context) => void} */
function openList(root, { signal }) {
  const note = h('div', {});
  const list = table({
    label: 'Plugins',
    key: ({ name }) => name,
    href: ({ name }) => to('plugins', [name]),
    filter: 'Filter plugins',
    columns: /** @type {import('../lib/table.js').Column<Plugin>[]} */ ([
      { title: 'Plugin', show: ({ name }) => name, width: '9rem' },
      { title: 'Version', kind: 'number', by: ({ version }) => version, show: ({ version }) => version, width: '5.5rem', wide: true },
      { title: 'Inputs', kind: 'mono', wide: true, show: (plugin) => inputsOf(plugin).join(', ') },
      { title: 'Placement', wide: 'wider', show: placementOf },
      { title: 'Nodes', kind: 'wrap', show: summaryOf },
    ]),
    empty: empty('No plugin is deployed.', ['Create one with ', h('code', {}, 'macula_ctl plugin new NAME'), '.']),
  });
  root.append(note, list.element);
  rows('plugins', (all, { error }) => {
    draw(note, error && failure(error));
    list.update(all.values());
  }, signal);
}

/** @type {(root: HTMLElement, context: Context) => void} */
function openPlugin(root, { path: [name], params, signal, heading }) {
  heading(h('span', { class: 'mono' }, name));
  const note = h('div', {});
  const details = h('div', { class: 'stack' });
  const content = h('div', { class: 'stack' });
  const nodes = nodeTable(name);
  const log = h('div', {});
  const cards = [card('Deployment', details), card('Nodes', nodes.element), log];
  root.append(note, content);
  let isLogOpen = false;
  rows('plugins', (all, { error }) => {
    const plugin = /** @type {Plugin | undefined} */ (all.get(name));
    draw(note, error ? failure(error) : !plugin && empty('This plugin is not deployed.', h('a', { href: to('plugins') }, 'See all plugins')));
    if (!plugin) return content.replaceChildren();
    if (!content.hasChildNodes()) content.append(...cards);
    draw(details, detailsOf(plugin, signal), actionsOf(plugin, signal));
    const statuses = nodeRowsOf(plugin);
    nodes.update(statuses);
    const source = params.get('log') ?? defaultLogSource(statuses);
    if (isLogOpen || !source) return;
    isLogOpen = true;
    log.append(logCard(name, source, () => content.hasChildNodes(), signal));
  }, signal);
}

/** @param {string} name */
const routeOf = (name) => `/v1/plugins/${encodeURIComponent(name)}`;

/** @type {(condition: Condition, text?: string) => HTMLElement} */
const conditionBadge = (condition, text = condition) => badge(CONDITIONS.get(condition) ?? 'none', text);

/** Renders the number of nodes in each condition. @param {Plugin} plugin */
function summaryOf({ conditions }) {
  const all = Object.values(conditions);
  if (!all.length) return badge('warning', 'no nodes');
  return [...CONDITIONS.keys()].map((condition) => {
    const amount = all.filter((other) => other === condition).length;
    return amount > 0 && [conditionBadge(condition, `${number(amount)} ${condition}`), ' '];
  });
}

/** @param {Plugin} plugin */
const inputsOf = ({ spec }) => [
  ...spec.on.map((pattern) => `on ${spelled(pattern)}`),
  ...spec.serve.map((procedure) => `serve ${spelled(procedure)}`),
  ...spec.validate.map((pattern) => `validate ${spelled(pattern)}`),
  ...(spec.every_ms ? [`every ${duration(spec.every_ms)}`] : []),
];

/** @param {Plugin} plugin */
function placementOf({ spec, mesh_wide }) {
  const tags = Object.entries(spec.tags).map(([key, value]) => `${key}=${value}`).join(', ');
  const nodes = mesh_wide ? tags || 'all nodes' : `this node${tags && ` if ${tags}`}`;
  return spec.single ? `${nodes}, one at a time` : nodes;
}

/** @type {(plugin: Plugin, signal: AbortSignal) => HTMLElement} */
function detailsOf(plugin, signal) {
  const { name, spec } = plugin;
  const settings = Object.keys(spec.settings);
  const hash = (/** @type {string} */ whole) => h('span', { class: 'mono', title: whole }, whole.slice(0, HASH_CHARS));
  return facts([
    ['Nodes', summaryOf(plugin)],
    ['Version', number(plugin.version)],
    ['Module', [hash(plugin.module), ` (${bytes(plugin.module_bytes)})`]],
    ['Previous module', plugin.previous_module && hash(plugin.previous_module)],
    ['Deployed by', node(plugin.deployed_by)],
    ['Inputs', h('span', { class: 'mono wrap' }, inputsOf(plugin).join(', '))],
    ['Delivery', [spec.durable && 'durable', spec.local && 'only messages from its own node'].filter(Boolean).join(', ')],
    ['Placement', placementOf(plugin)],
    ['Failed messages', spec.errors && h('a', { class: 'mono', href: to('topics', [spec.errors]) }, spelled(spec.errors))],
    ['Settings', settings.length > 0 && [h('span', { class: 'mono wrap' }, settings.join(', ')), ' ',
      session.isOperator && button('Show values', () => showSettings(name, signal), { class: 'compact' })]],
  ]);
}

/** Fetches the settings' values, which the live view does not have. @type {(name: string, signal: AbortSignal) => Promise<void>} */
async function showSettings(name, signal) {
  const mono = (/** @type {string} */ text) => h('span', { class: 'mono wrap' }, text);
  const listed = (/** @type {Plugin} */ { spec }) => facts(Object.entries(spec.settings).map(([key, value]) => [mono(key), mono(value)]));
  const content = await get(routeOf(name), {}, signal).then(listed, failure);
  if (!signal.aborted) openDialog(`Settings of ${name}`, content, signal);
}

/** @type {(plugin: Plugin, signal: AbortSignal) => HTMLElement} */
function actionsOf({ name, previous_module }, signal) {
  const disabled = !session.isOperator;
  return h('p', {},
    button('Roll back', () => rollBack(name, signal), { disabled: disabled || !previous_module }), ' ',
    button('Remove', () => remove(name, signal), { class: 'danger', disabled }), ' ', operatorsOnly());
}

/** Restores the previous version after confirmation. @type {(name: string, signal: AbortSignal) => void} */
function rollBack(name, signal) {
  const consequences = h('p', {}, 'The previous module and its options are deployed as a new version. The plugin keeps its state and its backlog.');
  const confirm = form('Roll back', consequences, async () => {
    const { version } = await post(`${routeOf(name)}/rollback`);
    dialog.close();
    toast(`Plugin ${name} rolled back as version ${version}`);
    return null;
  });
  const dialog = openDialog(`Roll back ${name}?`, confirm, signal);
}

/** Removes a plugin after confirmation. @type {(name: string, signal: AbortSignal) => void} */
function remove(name, signal) {
  const consequences = h('p', {}, 'Every node stops the plugin and deletes its state and its backlog. This cannot be undone.');
  const confirm = form('Remove', consequences, async () => {
    await del(routeOf(name));
    dialog.close();
    toast(`Plugin ${name} removed`);
    location.hash = to('plugins');
    return null;
  });
  const dialog = openDialog(`Remove ${name}?`, confirm, signal);
}

/** @type {(plugin: Plugin) => NodeRow[]} */
const nodeRowsOf = ({ nodes, conditions }) => Object.entries(nodes).map(([id, status]) => ({ ...status, id, condition: conditions[id] }));

/** @param {string} name */
function nodeTable(name) {
  const urgency = [...CONDITIONS.keys()];
  const counter = (/** @type {string} */ title, /** @type {keyof import('../types.d.ts').PluginCounts} */ field, isBad = false) => ({
    title, kind: 'number', width: '5.5rem', wide: 'wider', by: (/** @type {NodeRow} */ { counts }) => counts?.[field] ?? -1,
    show: (/** @type {NodeRow} */ { counts }) => counts && (isBad && counts[field] ? badge('warning', number(counts[field])) : number(counts[field])),
  });
  return table({
    label: 'Status per node',
    key: ({ id }) => id,
    filter: 'Filter nodes',
    sort: [1, 'ascending'],
    columns: /** @type {import('../lib/table.js').Column<NodeRow>[]} */ ([
      { title: 'Node', width: '7rem', by: ({ node_name }) => node_name, show: ({ id, node_name }) => h('a', { href: to('sites', [id]), title: id }, node_name) },
      {
        title: 'State', kind: 'wrap',
        by: ({ condition, node_name, error, failing }) => `${urgency.indexOf(condition)} ${node_name} ${condition} ${error ?? failing ?? ''}`,
        show: ({ condition, error, failing }) => [conditionBadge(condition), ' ', error ?? (failing && prose(failing))],
      },
      { title: 'Version', kind: 'number', width: '5.5rem', wide: true, by: ({ version }) => version ?? 0, show: ({ version }) => version },
      counter('Inputs', 'inputs'), counter('Outputs', 'outputs'), counter('Errors', 'errors', true), counter('Dropped', 'dropped', true),
      {
        title: 'Log', width: '5rem', by: () => 0,
        show: ({ id, node_name, condition }) => condition !== 'offline' && h('a', { href: to('plugins', [name], { log: id }), 'aria-label': `Show the log on ${node_name}` }, 'Show'),
      },
    ]),
    empty: empty('No node runs this plugin.', ['A node needs the plugin’s tags and ', h('code', {}, 'macula_ctl config set plugins.enabled true'), '.']),
  });
}

/** Returns the id of this node, which is the only one with counts, or else of another online node. @param {NodeRow[]} statuses */
const defaultLogSource = (statuses) => (statuses.find(({ counts }) => counts) ?? statuses.find(({ condition }) => condition !== 'offline'))?.id;

/**
 * Renders the plugin's log on one node, newest first, and keeps it up to date.
 * @param {string} name
 * @param {string} source id of the node
 * @param {() => boolean} isDeployed
 * @param {AbortSignal} signal
 */
function logCard(name, source, isDeployed, signal) {
  const note = h('div', {});
  const lines = table({
    label: 'Log',
    key: ({ index }) => String(index),
    filter: 'Filter the log',
    param: 'line',
    sort: [0, 'descending'],
    columns: /** @type {import('../lib/table.js').Column<LogRow>[]} */ ([
      { title: 'Time', width: '7.5rem', by: ({ index }) => index, show: ({ time_ms }) => time(time_ms) },
      { title: 'Level', width: '6rem', wide: true, show: ({ level }) => badge(level) },
      { title: 'Text', kind: 'wrap', show: ({ text }) => h('span', { class: 'mono wrap' }, text) },
    ]),
    empty: 'The log is empty.',
  });
  const take = (/** @type {import('../types.d.ts').PluginLogLine[]} */ found) => {
    draw(note);
    lines.update(found.map((line, index) => ({ ...line, index })));
  };
  const read = async (/** @type {AbortSignal} */ seen) => (isDeployed() ? get(`${routeOf(name)}/logs`, { node: source }, seen) : []);
  poll(LOG_PERIOD_MS, read, { take, fail: (error) => draw(note, failure(error)) }, signal);
  return card(['Log on ', node(source)], note, lines.element);
}
