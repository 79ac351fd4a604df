// Procedures page: lists registered procedures and lets the user call them.

import { get, post } from '../lib/api.js';
import { content, contentField, headersField, typed, typedHeaders } from '../lib/contents.js';
import { draw, h } from '../lib/dom.js';
import { form, input, select } from '../lib/form.js';
import { duration, number } from '../lib/format.js';
import { nodeLabel, nameOf, node } from '../lib/names.js';
import { realmChoice } from '../lib/realms.js';
import { to } from '../lib/route.js';
import { spelled } from '../lib/spelling.js';
import { poll } from '../lib/stream.js';
import { survey } from '../lib/survey.js';
import { table } from '../lib/table.js';
import { badge, card, empty, failure, field } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../lib/survey.js').Found} Found */
/** @typedef {import('../types.d.ts').Provider} Provider */

/** Maximum number of providers named in a row. */
const LISTED_NODES_MAX = 5;

/** Interval between refreshes of the provider list. */
const PERIOD_MS = 3000;

const STRATEGIES = /** @type {[string, string][]} */ ([
  ['', 'as configured'], ['local-first', 'local first'], ['round-robin', 'round robin'], ['random', 'random'], ['nearest', 'nearest'],
  ['least-loaded', 'least loaded'],
]);

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'procedures',
  title: 'Procedures',
  open: (root, context) => (context.path.length ? openProcedure(root, context) : openList(root, context)),
};

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openList(root, context) {
  const realm = context.params.get('realm') ?? undefined;
  const list = table({
    label: 'Procedures',
    columns: /** @type {import('../lib/table.js').Column<Procedure>[]} */ ([
      { title: 'Procedure', show: (row) => spelled(row.name), kind: 'mono' },
      { title: 'Description', show: (row) => row.description, wide: true },
      { title: 'Providers', show: (row) => row.offers.slice(0, LISTED_NODES_MAX).map((offer) => [nodeLabel(offer.node), ' ']), width: '35%' },
      { title: 'Running', show: (row) => number(row.running), by: (row) => row.running, kind: 'number', width: '6.5rem', wide: true },
      { title: 'Failed', show: (row) => number(row.failed), by: (row) => row.failed, kind: 'number', width: '6rem', wide: true },
    ]),
    key: (row) => row.name,
    href: (row) => to('procedures', [row.name], { realm }),
    filter: 'Filter procedures',
    tools: realmChoice('procedures', context),
    empty: empty('No procedures are registered.', ['In a terminal: ', h('code', {}, 'macula_ctl serve text.upper --exec tr -- a-z A-Z')]),
  });
  draw(root, survey(context, true, (found) => list.update(byName(found))), list.element);
}

/** @typedef {{name: string, description: string, offers: Found[], running: number, failed: number}} Procedure */

/** @param {Found[]} offers */
function byName(offers) {
  /** @type {Map<string, Procedure>} */
  const procedures = new Map();
  for (const offer of offers) {
    const { name, description = '' } = offer;
    const known = procedures.get(name) ?? { name, description, offers: [], running: 0, failed: 0 };
    known.description ||= description;
    known.offers.push(offer);
    known.running += offer.waiting;
    known.failed += offer.lost;
    procedures.set(name, known);
  }
  return procedures.values();
}

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openProcedure(root, { path: [procedure], params, signal, heading }) {
  const realm = params.get('realm') ?? undefined;
  heading(h('span', { class: 'mono' }, spelled(procedure)));
  const list = table({
    label: 'Providers',
    columns: /** @type {import('../lib/table.js').Column<Provider>[]} */ ([
      { title: 'Node', show: (row) => [node(row.id), row.is_self && ' (this node)'] },
      { title: 'Description', show: (row) => row.description },
      { title: 'Running', show: (row) => (row.concurrency_max ? `${number(row.load)} of ${number(row.concurrency_max)}` : number(row.load)), by: (row) => row.load, kind: 'number', width: '8rem' },
      { title: 'Health', show: (row) => (row.penalised ? badge('warning', 'failed recently') : 'ok'), width: '8rem', wide: true },
    ]),
    key: (row) => row.id,
    empty: empty('This procedure has no providers.', h('a', { href: to('trace', ['call'], { name: procedure, realm }) }, 'Trace a call')),
  });
  const [note, targetNode] = [h('div', {}), select('to', [['', 'any']])];
  draw(root, note, list.element, card('Try it', callForm(procedure, realm, targetNode)));
  poll(PERIOD_MS, (seen) => get('/v1/providers', { procedure, realm }, seen), {
    take(/** @type {Provider[]} */ providers) {
      draw(note);
      list.update(providers);
      draw(targetNode, h('option', { value: '' }, 'any'), providers.map(({ id }) => h('option', { value: id }, nameOf(id))));
    },
    fail: (error) => draw(note, failure(error)),
  }, signal);
}

/**
 * @param {string} procedure
 * @param {string | undefined} realm
 * @param {HTMLElement} targetNode
 */
function callForm(procedure, realm, targetNode) {
  const fields = [
    contentField('', 'Arguments'),
    h('details', {}, h('summary', {}, 'Routing, deadline and headers'), h('div', { class: 'fields' },
      field('Node', targetNode), field('Strategy', select('strategy', STRATEGIES)), field('Deadline in seconds', input('timeout', '', { inputmode: 'decimal', placeholder: 'as configured' })), headersField())),
  ];
  return form('Call', fields, async (values) => {
    const seconds = Number(values.timeout);
    if (values.timeout && !(seconds > 0)) throw new Error(`“${values.timeout}” is not a positive number of seconds`);
    const body = { procedure, realm, to: values.to || undefined, strategy: values.strategy || undefined, headers: typedHeaders(values.headers), fresh: true, ...typed(values.payload) };
    try {
      const result = await post('/v1/call', { ...body, timeout_ms: seconds ? Math.round(seconds * 1000) : undefined });
      return [h('p', {}, badge('ok', 'Answered'), ` after ${duration(result.took_us / 1000)}`), content(result)];
    } catch (error) {
      const why = to('trace', ['call'], { name: procedure, realm, payload: values.payload, headers: values.headers });
      return [failure(error), h('p', {}, h('a', { href: why }, 'Trace this call'))];
    }
  }, { label: `Call ${procedure}` });
}

