// Shared state page: lists objects and lets the user view and edit them.

import { get, lines, post } from '../lib/api.js';
import { content, contentField, line, typed } from '../lib/contents.js';
import { draw, h } from '../lib/dom.js';
import { form, input, select } from '../lib/form.js';
import { bytes, number } from '../lib/format.js';
import { realmChoice } from '../lib/realms.js';
import { to } from '../lib/route.js';
import { follow, poll } from '../lib/stream.js';
import { table } from '../lib/table.js';
import { folded } from '../lib/tabs.js';
import { badge, button, card, empty, failure, field, toast } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').StateObject} StateObject */
/** @typedef {import('../types.d.ts').StateContent} StateContent */
/** @typedef {import('../types.d.ts').Payload} Payload */

/** Object kinds and their labels. */
const KINDS = /** @type {[string, string][]} */ ([
  ['lww', 'value (last write wins)'], ['mv', 'value (keeps concurrent writes)'],
  ['counter', 'counter'], ['set', 'set'], ['map', 'map'],
]);

/** Maximum number of objects listed. */
const LISTED_MAX = 5000;

/** Refresh interval of the list. It is long because each refresh queries the whole mesh. */
const PERIOD_MS = 5000;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'state',
  title: 'Shared state',
  open: (root, context) => (context.path.length ? openObject(root, context) : openList(root, context)),
};

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openList(root, context) {
  const realm = context.params.get('realm') ?? undefined;
  const list = table({
    label: 'Shared state objects',
    columns: /** @type {import('../lib/table.js').Column<StateObject>[]} */ ([
      { title: 'Name', show: (row) => row.name, kind: 'mono' },
      { title: 'Kind', show: (row) => row.kind, width: '6rem' },
      { title: 'Content', show: (row) => summary(row), kind: 'mono' },
      { title: 'Size', show: (row) => bytes(row.bytes), by: (row) => row.bytes, kind: 'number', width: '7rem', wide: true },
    ]),
    key: (row) => `${row.kind} ${row.name}`,
    href: (row) => to('state', [row.name], { kind: row.kind, realm }),
    filter: 'Filter objects',
    tools: realmChoice('state', context),
    empty: empty('There is no shared state yet.', 'Any node can create an object at any time.'),
  });
  const note = h('div', {});
  draw(root, folded('New object', createForm(realm)), note, list.element);
  poll(PERIOD_MS, async (signal) => {
    /** @type {StateObject[]} */
    const objects = [];
    await lines('/v1/state', { realm }, (object) => objects.length < LISTED_MAX && objects.push(object), signal);
    return objects;
  }, {
    take(objects) {
      list.update(objects);
      draw(note, objects.length >= LISTED_MAX && h('p', { class: 'about' }, `Showing the first ${number(LISTED_MAX)} objects.`));
    },
    fail: (error) => draw(note, failure(error)),
  }, context.signal);
}

/** Summarizes an object's content on one line. @param {Partial<StateObject>} object @returns {string} */
function summary(object) {
  if (object.encoding) return line(/** @type {Payload} */ (object));
  if (object.values) return object.values.map(line).join(' | ');
  if (object.count !== undefined) return number(object.count);
  if (object.elements) return object.elements.map(line).join(', ');
  if (object.fields) return object.fields.map((each) => `${each.field}: ${summary(each)}`).join(', ');
  return '…';
}

/** @param {string} [realm] */
function createForm(realm) {
  const fields = [
    h('div', { class: 'fields' }, field('Name', input('name', '', { required: true, placeholder: 'home.mode' })), field('Kind', select('kind', KINDS))),
    contentField('', 'First value, element or count'),
  ];
  return form('Create', fields, async (values) => {
    const { kind, name, payload } = values;
    const target = { name: name.trim(), realm };
    if (kind === 'map') {
      for (const [key, value] of fieldsOf(payload)) await post('/v1/state/change', { ...target, path: [key], change: 'set', encoding: 'json', payload: value });
    } else {
      await post('/v1/state/change', { ...target, kind, ...firstChange(kind, payload) });
    }
    location.hash = to('state', [name.trim()], { kind, realm });
    return null;
  });
}

/**
 * @param {string} kind
 * @param {string} text
 */
function firstChange(kind, text) {
  if (kind === 'counter') return { change: 'incr', by: whole(text || '0') };
  if (kind === 'set') return { change: 'add', elements: [typed(text)] };
  return { change: 'set', ...typed(text) };
}

/** @param {string} text */
function fieldsOf(text) {
  const first = typed(text).encoding === 'json' ? JSON.parse(text) : null;
  if (!first || typeof first !== 'object' || Array.isArray(first) || !Object.keys(first).length) {
    throw new Error('the initial value of a map must be a non-empty JSON object, such as {"mode": "eco"}');
  }
  return Object.entries(first);
}

/** @param {string} text */
function whole(text) {
  const by = Number(text);
  if (!Number.isSafeInteger(by)) throw new Error(`“${text}” is not a whole number`);
  return by;
}

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openObject(root, { path: [name, ...path], params, signal, heading }) {
  const target = { name, path, realm: params.get('realm') ?? undefined, kind: path.length ? undefined : (params.get('kind') ?? undefined) };
  const query = Object.fromEntries(params);
  const crumbs = path.map((part, at) => [' › ', h('a', { href: to('state', [name, ...path.slice(0, at + 1)], query) }, part)]);
  heading(h('span', { class: 'mono' }, h('a', { href: to('state', [name], query) }, name), crumbs));
  const [shown, editing] = [h('div', { class: 'object' }), h('div', {})];
  draw(root, shown, editing);
  let kind = '';
  const change = async (/** @type {object} */ what) => void (await post('/v1/state/change', { ...target, kind: kind || undefined, ...what }));
  const read = async () => {
    try {
      const object = /** @type {StateObject} */ (await get('/v1/state/get', target, signal));
      draw(shown, card([`${object.kind} `, h('small', {}, bytes(object.bytes))], objectContent(object, change, (part) => to('state', [name, ...path, part], query))));
      if (object.kind !== kind) draw(editing, editor((kind = object.kind), path, change, () => (location.hash = to('state', path.length ? [name, ...path.slice(0, -1)] : [], query))));
    } catch (error) {
      if (!signal.aborted) draw(shown, failure(error));
    }
  };
  // Read once up front, because the watch reports nothing for an object that does not exist.
  void read();
  follow('/v1/state/watch', target, { take: read, fail: (error) => draw(shown, failure(error)) }, signal);
}

/**
 * @param {StateContent} object
 * @param {(change: object) => Promise<void>} change
 * @param {(field: string) => string} inside returns the URL of a field
 * @returns {import('../lib/dom.js').Child}
 */
function objectContent(object, change, inside) {
  if (object.encoding) return content(/** @type {Payload} */ (object));
  if (object.values) {
    return [object.values.length > 1 && h('p', { class: 'about' }, 'Several nodes wrote concurrently. Write a new value to resolve the conflict.'), object.values.map((value) => content(value))];
  }
  if (object.count !== undefined) return h('p', { class: 'big' }, number(object.count));
  if (object.elements) return object.elements.length ? h('ul', { class: 'elements' }, object.elements.map((element) => elementItem(element, change))) : 'The set is empty.';
  if (object.fields) {
    return h('dl', { class: 'facts' }, object.fields.map((each) =>
      h('div', {}, h('dt', {}, h('a', { class: 'mono', href: inside(each.field) }, each.field), ' ', h('small', {}, each.kind)), h('dd', { class: 'mono wrap' }, summary(each)))));
  }
  return null;
}

/**
 * @param {Payload} element
 * @param {(change: object) => Promise<void>} change
 */
function elementItem(element, change) {
  const text = line(element);
  const remove = () => change({ change: 'remove', elements: [element] }).catch((error) => toast(error.message));
  return h('li', {}, h('span', { class: 'mono wrap' }, text), button('Remove', remove, { class: 'plain', 'aria-label': `Remove ${text}` }));
}

/**
 * @param {string} kind
 * @param {string[]} path
 * @param {(change: object) => Promise<void>} change
 * @param {() => void} leave
 */
function editor(kind, path, change, leave) {
  const done = (/** @type {string} */ text) => badge('ok', text);
  const forms = {
    counter: () => form('Increment', [field('Amount', input('by', '1', { inputmode: 'numeric' }))], async ({ by }) => change({ change: 'incr', by: whole(by) }).then(() => done('Incremented'))),
    set: () => form('Add', [contentField('', 'Element')], async ({ payload }) => change({ change: 'add', elements: [typed(payload)] }).then(() => done('Added'))),
    map: () => form('Set field', [field('Field', input('field', '', { required: true })), contentField()], async ({ field: name, payload }) =>
      change({ path: [...path, name], kind: undefined, change: 'set', ...typed(payload) }).then(() => done('Set'))),
    value: () => form('Write', [contentField()], async ({ payload }) => change({ change: 'set', ...typed(payload) }).then(() => done('Written'))),
  };
  const remove = form('Delete on all nodes', [], async () => change({ change: 'delete' }).then(leave).then(() => null));
  return card('Edit', (forms[/** @type {keyof typeof forms} */ (kind)] ?? forms.value)(), h('details', {}, h('summary', {}, 'Delete'), remove));
}
