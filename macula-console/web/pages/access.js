// Access control page: shows the node's policy and explains its decisions.

import { get } from '../lib/api.js';
import { draw, h } from '../lib/dom.js';
import { form, input, select } from '../lib/form.js';
import { duration } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { knownNodes, nameOf } from '../lib/names.js';
import { realmChoice } from '../lib/realms.js';
import { note } from '../lib/route.js';
import { badge, card, empty, facts, field, prose } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Context} Context */

/** Policy rights and their labels. */
const RIGHTS = /** @type {[string, string][]} */ ([
  ['publish', 'publish to'], ['subscribe', 'subscribe to'], ['durable', 'subscribe durably to'],
  ['call', 'call'], ['register', 'register the procedure'],
  ['elect', 'campaign in the election'], ['lock', 'take the lock'], ['log', 'use the log'], ['state', 'use the shared state'],
  ['connect', 'connect to the service'], ['admin', 'administer as'],
]);

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'access',
  title: 'Access control',
  async open(root, context) {
    const policy = h('div', {});
    draw(root, card('Check a permission', question(context)), policy);
    const status = await get('/v1/authz', {}, context.signal);
    draw(policy, card('Policy of this node', status.file ? inForce(status) : withoutPolicy(status)));
    const mesh = h('div', {});
    root.append(mesh);
    rows('node', (all) => draw(mesh, admissionCard(all.get('node')?.access)), context.signal);
  },
};

/** @param {Context} context */
function question(context) {
  const { params, signal } = context;
  const suggestions = h('datalist', { id: 'principals' });
  const value = (/** @type {string} */ name) => params.get(name) ?? '';
  let isAsked = !value('who') || !value('object');
  rows('names', () => {
    draw(suggestions, [...knownNodes().keys()].map((id) => h('option', { value: `node:${id}` }, nameOf(id))));
    // Submit only after the names have loaded, because the principal may be a node name.
    if (!isAsked) checkForm.requestSubmit();
    isAsked = true;
  }, signal);
  const fields = h('div', { class: 'fields sentence' },
    field('Principal', h('span', {}, input('who', value('who'), { list: 'principals', required: true, placeholder: 'kitchen, user:anna or role:display' }), suggestions)),
    field('Action', select('right', RIGHTS, value('right') || 'publish')),
    field('Resource', input('object', value('object'), { required: true, placeholder: 'home.kitchen.*' })),
    realmChoice('access', context));
  const checkForm = form('Check', fields, async (values) => {
    for (const name of ['who', 'right', 'object']) note(name, values[name]);
    const query = { who: principal(values.who.trim()), right: values.right, object: values.object.trim(), realm: params.get('realm') };
    return answer(await get('/v1/authz/explain', query));
  }, { label: 'Check a permission', isForViewers: true });
  return checkForm;
}

/**
 * Converts a node name to the `node:ID` form that policies use. Prefixed principals are unchanged.
 * @param {string} who
 */
function principal(who) {
  if (/^(node|user|role):/.test(who)) return who;
  const found = [...knownNodes().keys()].filter((id) => nameOf(id) === who || id === who);
  if (found.length > 1) throw new Error(`${found.length} nodes are named ${who}: choose one from the list`);
  return `node:${found[0] ?? who}`;
}

/** @param {import('../types.d.ts').Explanation} explanation */
const answer = ({ allowed, reason, rules }) => h('div', { class: 'verdict-box' },
  h('p', { class: 'verdict' }, badge(allowed ? 'ok' : 'failed', allowed ? 'Yes' : 'No'), ' ', prose(reason)),
  rules.length > 0 && h('ul', { class: 'rules' }, rules.map((rule) =>
    h('li', {}, h('code', {}, `[${rule.section}] ${rule.right} = ${JSON.stringify(rule.value)}`), ' ', h('small', {}, rule.source)))));

/** @param {any} status */
const inForce = ({ file, since_s, rules, warnings, trouble }) => [
  trouble && h('div', { class: 'notice' }, badge('failed', 'Not in force'), h('p', {}, `The policy file cannot be loaded, so the previous policy still applies: ${trouble}`)),
  facts([['File', h('code', { class: 'wrap' }, file)], ['Rules', rules], ['In force for', duration(since_s * 1000)]]),
  warnings.length > 0 && h('ul', {}, warnings.map((/** @type {string} */ warning) =>
    h('li', { class: 'notice', 'data-tone': 'warning' }, badge('warning', 'Possible mistake'), h('p', {}, warning)))),
];

/** @param {any} status */
const withoutPolicy = ({ trouble }) => [
  trouble && h('div', { class: 'notice' }, badge('failed', 'Not in force'), h('p', {}, trouble)),
  empty('No policy is set, so all members have full access.',
    ['Set a policy file with ', h('code', {}, 'macula_ctl config set security.policy_file policy.toml'), '.']),
];

/** Renders the mesh's admission settings. @param {any} access */
const admissionCard = (access) => access && card('Mesh',
  facts([
    ['Admission', access.closed ? badge('ok', 'nodes with a certificate') : badge('warning', 'open to any node')],
    ['Name', access.name],
    ['Authority', access.fingerprint && h('code', { class: 'wrap' }, access.fingerprint)],
    ['Certificate', access.certificate && `issued by ${access.certificate.issuer}, valid until ${access.certificate.until}`],
    ['Roles of this node', access.certificate?.roles.join(', ')],
    ['Without certificate', access.without_certificate?.length || null],
    ['Revoked', access.revoked?.length || null],
  ]),
  !access.closed && h('p', { class: 'about' }, 'To admit only invited nodes: ', h('code', {}, 'macula_ctl mesh create NAME')));
