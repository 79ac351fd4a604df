// Topics page: shows the topic tree, durable backlogs, and the messages of one topic.

import { contentField, headersField, typed, typedHeaders } from '../lib/contents.js';
import { draw, h } from '../lib/dom.js';
import { form, checkbox, input } from '../lib/form.js';
import { bytes, count, duration, number } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { messages } from '../lib/messages.js';
import { nameOf, node } from '../lib/names.js';
import { isPattern, matches } from '../lib/patterns.js';
import { realmChoice } from '../lib/realms.js';
import { to } from '../lib/route.js';
import { recordSamples } from '../lib/samples.js';
import { spelled } from '../lib/spelling.js';
import { subscriptions } from '../lib/survey.js';
import { table } from '../lib/table.js';
import { folded, tabs } from '../lib/tabs.js';
import { topicTree } from '../lib/tree.js';
import { badge, empty, failure, field } from '../lib/ui.js';
import { post } from '../lib/api.js';

/** @typedef {import('../types.d.ts').Context} Context */
/** @typedef {import('../types.d.ts').TopicInUse} TopicInUse */
/** @typedef {import('../types.d.ts').Backlog} Backlog */

/** Badge colour of each backlog state. */
const BACKLOG_TONES = { active: 'ok', idle: 'none', absent: 'warning', full: 'failed', expired: 'failed' };

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'topics',
  title: 'Topics',
  open(root, context) {
    const [topic] = context.path;
    return topic ? openTopic(root, topic, context) : openList(root, context);
  },
  search: (text) => (/^[^./]+[./].+$/.test(text) ? [{ title: text, href: to('topics', [text]), hint: 'view messages', icon: 'topics' }] : []),
};

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
function openList(root, context) {
  const parts = tabs('topics', context, [['', 'In use'], ['subscriptions', 'Subscriptions'], ['durable', 'Durable']]);
  if (context.params.get('show') === 'durable') {
    draw(root, parts, backlogs(context));
    return;
  }
  const isOfNodes = context.params.get('show') === 'subscriptions';
  const publish = publishForm({ topic: '', realm: context.params.get('realm') ?? undefined, watched: isOfNodes ? '' : context.params.get('pattern') || '#' });
  draw(root, parts, folded('Publish a message', publish), isOfNodes ? subscriptions(context) : topicsInUse(context));
}

/** @param {Context} context */
function topicsInUse(context) {
  const { params, signal } = context;
  const realm = params.get('realm') ?? undefined;
  const pattern = params.get('pattern') || '#';
  const tree = topicTree({ realm, signal, tools: [patternField(pattern, context), realmChoice('topics', context)] });
  const note = h('div', { class: 'about' });
  const view = ['topics', realm ?? '', pattern].join(' ');
  rows(view, (all, { error }) => {
    const seen = /** @type {import('../types.d.ts').TopicsSeen | undefined} */ (all.get(''));
    const topics = /** @type {TopicInUse[]} */ ([...all.values()].filter((row) => row !== seen));
    recordSamples(topics, realm);
    tree.update(topics);
    draw(note, error ? failure(error) : seen && explain(seen));
  }, signal);
  return [note, tree.element];
}

/**
 * Renders the backlogs of this node's durable subscriptions and of its outbox.
 * @param {Context} context
 */
function backlogs({ signal }) {
  const list = table({
    label: 'Durable subscriptions and outbox',
    columns: /** @type {import('../lib/table.js').Column<Backlog>[]} */ ([
      { title: 'Subscription', show: (row) => row.name, by: (row) => row.name, kind: 'mono' },
      { title: 'Node', show: (row) => node(row.node), by: (row) => nameOf(row.node), width: '9rem' },
      { title: 'Queue', show: (row) => (row.local ? 'local' : 'outbox'), width: '5.5rem', wide: 'wider' },
      { title: 'Realm', show: (row) => row.realm, kind: 'mono', width: '8rem', wide: 'widest' },
      { title: 'Pattern', show: (row) => row.patterns.map(spelled).join(' '), kind: 'mono', wide: 'wider' },
      { title: 'Messages', show: (row) => number(row.messages), by: (row) => row.messages, kind: 'number', width: '6.5rem', wide: true },
      { title: 'Size', show: (row) => bytes(row.bytes), by: (row) => row.bytes, kind: 'number', width: '7rem' },
      { title: 'Age', show: (row) => (row.age_s ? duration(row.age_s * 1000) : ''), by: (row) => row.age_s ?? 0, kind: 'number', width: '6.5rem', wide: true },
      { title: 'Dropped', show: (row) => (row.dropped ? badge('warning', number(row.dropped)) : 0), by: (row) => row.dropped, kind: 'number', width: '6rem', wide: true },
      { title: 'State', show: (row) => (row.parked ? badge('warning', 'parked') : badge(BACKLOG_TONES[row.state], row.state)), by: (row) => row.state, width: '6rem', wide: true },
    ]),
    key: (row) => `${row.realm} ${row.name} ${row.node}`,
    filter: 'Filter by subscription, node, pattern',
    empty: empty('This node knows no durable subscription.',
      ['Create one with ', h('code', {}, 'macula_ctl subscribe --durable NAME PATTERN'), '.']),
  });
  rows('durable', (all) => list.update(all.values()), signal);
  return list.element;
}

/** @param {import('../types.d.ts').TopicsSeen} seen */
const explain = ({ messages: total, lost, forgotten, retained_omitted, retained_failed }) => [
  `${count(total, 'message')} since this page was first opened. While it is open, the node subscribes to every listed topic.`,
  lost > 0 && ` ${count(lost, 'message')} arrived too fast to be counted.`,
  forgotten > 0 && ` ${count(forgotten, 'inactive topic')} omitted because the list is limited to 20,000.`,
  retained_omitted > 0 && ` ${count(retained_omitted, 'retained value')} omitted: enter a narrower pattern.`,
  retained_failed > 0 && ' Some nodes did not respond, so retained values may be missing.',
  ' Earlier messages, such as those of an offline site, are in ', h('a', { href: to('history') }, 'the history'), '.',
];

/**
 * Renders the pattern input. A narrower pattern reduces the load on the node.
 * @param {string} pattern
 * @param {Context} context
 */
function patternField(pattern, { params }) {
  const onchange = (/** @type {Event} */ event) => {
    const value = /** @type {HTMLInputElement} */ (event.target).value.trim();
    location.hash = to('topics', [], { ...Object.fromEntries(params), pattern: value === '#' ? '' : value });
  };
  const title = `# matches any number of levels, ${spelled('*')} matches exactly one`;
  return h('label', { title }, 'Pattern ', input('pattern', pattern, { class: 'short', onchange }));
}

/**
 * @param {HTMLElement} root
 * @param {string} topic a topic or pattern
 * @param {Context} context
 */
function openTopic(root, topic, context) {
  const realm = context.params.get('realm') ?? undefined;
  const hasTopics = isPattern(topic);
  context.heading(h('span', { class: 'mono wrap' }, spelled(topic)));
  const publish = publishForm({ topic: hasTopics ? '' : topic, realm, isFixed: !hasTopics, watched: context.params.get('filter') ? '' : topic });
  draw(root, folded(hasTopics ? 'Publish a message' : 'Publish here', publish), messages(topic, context));
}

/**
 * @param {{topic: string, realm?: string, isFixed?: boolean, watched: string}} options `watched` is the pattern that this page subscribes to
 */
function publishForm({ topic, realm, isFixed = false, watched }) {
  const fields = [
    !isFixed && field('Topic', input('topic', topic, { required: true, placeholder: spelled('home.kitchen.temperature') })),
    contentField(), headersField(), checkbox('retain', 'Retain for future subscribers'),
  ];
  return form('Publish', fields, async (values) => {
    const body = { topic: isFixed ? topic : values.topic.trim(), realm, headers: typedHeaders(values.headers), ...typed(values.payload) };
    const sent = await post(values.retain ? '/v1/publish-retained' : '/v1/publish', body);
    if (watched && matches(watched, body.topic)) sent.local = Math.max(0, sent.local - 1);
    return outcome(sent, to('trace', ['publish'], { name: spelled(body.topic), realm, payload: values.payload, headers: values.headers }));
  }, { label: 'Publish a message' });
}

/**
 * Renders the delivery report of a published message.
 * @param {any} sent
 * @param {string} why URL of the trace page for this message
 */
function outcome(sent, why) {
  const missed = /** @type {[number, string, string][]} */ ([
    [sent.dropped, 'copy', 'dropped because a queue was full'],
    [sent.failed, 'node', 'missed it because there was no connection'],
    [sent.unserved ?? 0, 'queue group', 'missed it because every member was unreachable or full'],
    [sent.unnamed, 'node', 'may miss it (not listed in the directory)'],
    [sent.silent?.length ?? 0, 'node', 'may miss it (not responding)'],
  ]).filter(([amount]) => amount > 0);
  const reached = [
    sent.peers && count(sent.peers, 'remote node'), sent.by_trees && `${count(sent.by_trees, 'node')} via relays`,
    sent.groups && `a member of ${count(sent.groups, 'queue group')}`, sent.local && `${count(sent.local, 'subscription')} on this node`,
  ].filter(Boolean);
  const isWhole = reached.length > 0 && !missed.length;
  return h('div', { class: isWhole ? 'sent' : 'sent partly' },
    h('p', {}, reached.length ? `Sent to ${reached.join(', ')}.` : 'No subscribers other than this page.',
      sent.holders !== undefined && ` Retained on ${count(sent.holders, 'node')}.`),
    missed.map(([amount, one, what]) => h('p', {}, `${count(amount, one, one === 'copy' ? 'copies' : `${one}s`)} ${what}.`)),
    h('p', {}, isWhole && 'Did a subscriber miss it? ', h('a', { href: why }, 'Trace this message')));
}
