// Trace page: follows a message or call across nodes and explains delivery failures.

import { ApiError, post } from '../lib/api.js';
import { content, contentField, headersField, typed, typedHeaders } from '../lib/contents.js';
import { draw, h } from '../lib/dom.js';
import { checkbox, form, input } from '../lib/form.js';
import { count, duration } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { node } from '../lib/names.js';
import { to } from '../lib/route.js';
import { session } from '../lib/session.js';
import { spelled } from '../lib/spelling.js';
import { badge, card, failure, field, prose } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').Trace} Trace */
/** @typedef {import('../types.d.ts').TraceReason} Reason */
/** @typedef {import('../types.d.ts').TraceNode} TraceNode */
/** @typedef {import('../types.d.ts').TraceStep} Step */
/** @typedef {'publish' | 'call'} Kind */

/** Badge colour and label of each outcome. */
const OUTCOMES = { arrived: ['ok', 'Delivered'], partly: ['warning', 'Partly delivered'], lost: ['failed', 'Not delivered'], nobody: ['failed', 'No recipients'] };

/** Badge label of each cause. */
const CAUSES = {
  name: 'Name mismatch', filter: 'Filter', right: 'Not allowed', realm: 'Realm mismatch', full: 'Queue full', dead: 'Node down', alone: 'No mesh',
  handler: 'Handler failed', nobody: 'No recipients', other: 'Other',
};

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'trace',
  title: 'Trace',
  open(root, { path, params, heading }) {
    const kind = path[0] === 'call' ? 'call' : 'publish';
    heading(kind === 'call' ? 'Trace a call' : 'Trace a message');
    const tab = (/** @type {Kind} */ own, /** @type {string} */ text) =>
      h('a', { href: to('trace', [own]), 'aria-current': own === kind && 'page' }, text);
    const asking = traceForm(kind, params);
    draw(root,
      h('div', { class: 'tabs' }, tab('publish', 'Message'), tab('call', 'Call')),
      card(kind === 'call' ? 'Diagnose a failing call' : 'Diagnose a missing message', asking));
    // Links from other pages fill in the name. Submitting is safe because the default is a dry run.
    if (params.get('name')) asking.requestSubmit();
  },
};

/**
 * @param {Kind} kind
 * @param {URLSearchParams} params
 */
function traceForm(kind, params) {
  const isCall = kind === 'call';
  const value = (/** @type {string} */ name) => params.get(name) ?? '';
  const name = input('name', value('name'), { required: true, placeholder: spelled(isCall ? 'lights.switch' : 'home.kitchen.temperature') });
  const fields = [
    h('div', { class: 'fields' }, field(isCall ? 'Procedure' : 'Topic', name), realmField(value('realm'))),
    h('details', { open: Boolean(value('payload') || value('headers')) }, h('summary', {}, 'Content and headers'),
      h('div', { class: 'fields' }, contentField(value('payload')), headersField(value('headers')))),
    session.isOperator && checkbox('real', isCall ? 'Make a real call' : 'Publish a real message'),
  ];
  const asks = isCall ? 'the providers are queried, but their handlers do not run.' : 'all nodes are queried, but nothing is published.';
  const explain = h('small', {}, session.isOperator ? `Otherwise, ${asks}` : asks.charAt(0).toUpperCase() + asks.slice(1));
  return form('Trace', fields, async (values) => {
    const body = { realm: values.realm || undefined, dry_run: !values.real, headers: typedHeaders(values.headers), ...typed(values.payload) };
    const wanted = values.name.trim();
    const trace = await post(`/v1/trace/${kind}`, isCall ? { ...body, procedure: wanted } : { ...body, topic: wanted });
    const again = (/** @type {Record<string, string>} */ changes) =>
      to('trace', [kind], { name: wanted, realm: values.realm, payload: values.payload, headers: values.headers, ...changes });
    return report(kind, trace, again);
  }, { more: explain, isForViewers: true, label: isCall ? 'Trace a call' : 'Trace a message' });
}

/** @param {string} chosen */
function realmField(chosen) {
  const list = h('datalist', { id: 'realms' });
  rows('node', (all) => draw(list, (all.get('node')?.realms ?? []).map((/** @type {string} */ realm) => h('option', { value: realm }))));
  return field('Realm', h('span', {}, input('realm', chosen, { list: 'realms', placeholder: 'default: first realm' }), list));
}

/**
 * @param {Kind} kind
 * @param {Trace} trace
 * @param {(changes: Record<string, string>) => string} again returns the URL of this trace with some parameters changed
 */
function report(kind, trace, again) {
  const [tone, text] = OUTCOMES[trace.outcome];
  return h('div', { class: 'trace' },
    h('p', { class: 'verdict' }, badge(tone, text), ' ', prose(trace.summary)),
    trace.error && failure(new ApiError(trace.error, 200)),
    trace.reasons.length > 0 && h('ol', { class: 'reasons' }, trace.reasons.map((reason) => reasonItem(reason, again, listOf(kind, trace.realm)))),
    kind === 'publish' && trace.outcome === 'arrived' && h('p', {}, 'This result applies to messages published by this node. If messages from another node are missing, check ',
      h('a', { href: to('topics', [], { realm: trace.realm }) }, 'which topics they use'), ', or run this trace in the console of that node.'),
    trace.reply && h('div', {}, h('h3', {}, `Reply after ${duration(trace.reply.took_us / 1000)}`), content(trace.reply)),
    trace.plugins?.length ? h('div', {}, h('h3', {}, 'Plugins'), h('ul', { class: 'asked-nodes' }, trace.plugins.map(pluginItem))) : null,
    trace.nodes.length > 0 && h('div', {}, h('h3', {}, 'Queried nodes'), h('ul', { class: 'asked-nodes' }, trace.nodes.map(nodeItem))),
    trace.steps.length > 0 && h('div', {}, h('h3', {}, 'Timeline'), timeline(trace)),
    h('p', { class: 'about' }, `${trace.asked} of ${count(trace.members, 'member')} ${trace.asked === 1 ? 'was' : 'were'} queried in ${duration(trace.took_us / 1000)}. `,
      trace.dry_run ? 'Nothing was sent.' : ''));
}

/**
 * Returns a link to all procedures or subscriptions, to help the user find the right name.
 * @param {Kind} kind
 * @param {string} realm
 */
const listOf = (kind, realm) => (kind === 'call' ? h('a', { href: to('procedures', [], { realm }) }, 'See all procedures')
  : h('a', { href: to('topics', [], { realm, show: 'subscriptions' }) }, 'See all subscriptions'));

/**
 * @param {Reason} reason
 * @param {(changes: Record<string, string>) => string} again
 * @param {HTMLElement} list link to all procedures or subscriptions
 */
function reasonItem({ cause, text, mend, node: id, instead }, again, list) {
  const change = instead && { [cause === 'realm' ? 'realm' : 'name']: instead };
  return h('li', {}, badge('warning', CAUSES[cause]), h('div', {},
    h('p', {}, prose(text)), mend && h('p', { class: 'mend' }, h('strong', {}, 'Fix: '), prose(mend)),
    h('p', { class: 'links' }, id && node(id), change && h('a', { href: again(change) }, 'Try ', h('span', { class: 'mono' }, cause === 'realm' ? instead : spelled(instead))), cause === 'nobody' && list)));
}

/** @param {import('../types.d.ts').TracedPlugin} plugin */
const pluginItem = ({ name, option, pattern, status, problems }) => h('li', {},
  h('p', {}, h('a', { href: to('plugins', [name]) }, name)),
  h('ul', {},
    h('li', {}, badge(problems.length ? 'warning' : 'ok', status), ' ', h('span', { class: 'mono' }, `${option} ${spelled(pattern)}`)),
    problems.map((problem) => h('li', { class: 'wrap' }, prose(problem)))));

/** @param {TraceNode} asked */
function nodeItem({ id, is_self, rtt_us, note, entries }) {
  const isMeasured = rtt_us !== undefined && rtt_us !== null;
  return h('li', {},
    h('p', {}, node(id), is_self && ' (this node)', isMeasured && h('small', {}, ` ${duration(rtt_us / 1000)}`)),
    h('ul', {}, note && h('li', {}, prose(note)), entries.map(entryItem)));
}

/** @param {TraceNode['entries'][number]} entry */
const entryItem = ({ name, realm, filter, group, waiting, lost, cause }) => h('li', {},
  badge(cause ? 'warning' : 'ok', cause ? CAUSES[cause] : 'matches'), ' ', h('span', { class: 'mono' }, spelled(name)), ' ',
  h('small', {}, [filter && `filter ${filter}`, group && `queue group ${group}`, `realm ${realm}`,
    waiting > 0 && `${waiting} queued`, lost > 0 && `${lost} lost`].filter(Boolean).join(' · ')));

/** @param {Trace} trace */
function timeline({ steps, took_us }) {
  const whole = Math.max(took_us, ...steps.map((step) => step.at_us + step.took_us), 1);
  const part = (/** @type {number} */ time) => `${(100 * time) / whole}%`;
  const item = (/** @type {Step} */ step) => h('li', { 'data-ok': step.ok },
    h('span', {}, prose(step.text), step.node && [' ', node(step.node)]),
    h('span', { class: 'bar', 'aria-hidden': 'true' }, h('span', { style: { left: part(step.at_us), width: part(step.took_us) } })),
    h('small', {}, `at ${duration(step.at_us / 1000)}, ${duration(step.took_us / 1000)}`));
  return h('ol', { class: 'timeline' }, steps.map(item));
}
