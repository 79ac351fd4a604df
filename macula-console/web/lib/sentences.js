// Renders the node's events as sentences.

import { h } from './dom.js';
import { id as short } from './format.js';
import { idStartingWith, node } from './names.js';
import { purposeOf } from './requests.js';
import { spelled } from './spelling.js';
import { prose } from './ui.js';

/** @typedef {import('../types.d.ts').NodeEvent} NodeEvent */

/** Matches node ids and directory keys. */
const ID = /^[a-z2-7]{52}$/;

/** Matches an id in a text. The node may have shortened it, and may have added a name in brackets. */
const MENTION = /\b([a-z2-7]{52}|[a-z2-7]{10})\b( \([\w.-]+\))?/;

/** Matches a topic in backticks: one that follows a right, has a wildcard, or belongs to a site. Keys have dots too. */
const TOPIC = /(?<=(?:(?:publish|subscribe|durably) (?:to|on)|call|register|topic) `)[^`]+(?=`)|(?<=`)(?:sites\.[^`\s]+|[^`\s]+\.[#*](?:\.[^`\s]+)?)(?=`)/g;

/** Sentences by event name, or by name and the value of `VARIANTS`. Braces stand for fields. */
const TEMPLATES = new Map(Object.entries({
  member_joined: '{member} came online',
  member_back: '{member} is back online',
  member_left: '{member} was shut down',
  member_dead: '{member} stopped answering',
  member_suspected: '{member} missed a heartbeat',
  member_refuted: '{member} answers again',
  node_started: 'This node started',
  node_certified: '{node} received a certificate',
  node_not_certified: 'A board at {from} was refused a certificate: {refused}',
  node_revoked: 'The certificate of {node} was revoked',
  node_readmitted: '{node} was readmitted',
  site_retired: '{node} was retired',
  site_renamed: '{from} was renamed to {to}',
  board_moved: 'The card of {node} runs on other hardware',
  clone_refused: 'A clone of {node} was refused: {clone}',
  clone_adopted: 'A clone has become the board of {node}',
  board_outbox_lost: 'The replaced board of {site} may not have delivered all its messages',
  certificate_renewed: 'This node’s certificate was renewed',
  advertised_name_resolved: 'The name {host} resolves to {addrs}',
  'config_changed set': '{peer} set {key} to {value} until the next start',
  'config_changed save': '{peer} set {key} to {value}',
  'config_changed unset': '{peer} removed the saved value of {key}',
  'config_changed_locally set': '{key} was set to {value} until the next start',
  'config_changed_locally save': '{key} was set to {value}',
  'config_changed_locally unset': 'The saved value of {key} was removed',
  remote_admin_refused: '{peer} was refused remote administration: {reason}',
  'board_decided approve': 'The board {name} was approved by {user}',
  'board_decided replace': 'A new board for {name} was allowed by {user}',
  'board_decided cancel': 'The replacement of {name} was cancelled by {user}',
  fleet_applied: 'A fleet file was applied by {user}',
  settings_changed: 'The settings or users were changed at the site',
  'policy_deployed false': '{by} deployed a policy',
  'policy_deployed true': '{by} withdrew the policy',
  policy_in_force: 'A policy with {rules} rules is in force',
  'user_changed false': 'The password of the user {user} was set',
  'user_changed true': 'The user {user} was removed',
  client_connected: 'A client at {from} signed in as {user}',
  client_refused: 'The client {client} at {from} was refused as user {user}: {reason}',
  client_disconnected: 'The client {client} at {from} was disconnected: {reason}',
  client_ended: 'A client of the user {user} at {from} lost its access: {reason}',
  client_forbidden: 'The policy denied the user {user} the right {right} for {name}',
  door_opened: 'This node listens for clients on {at}',
  connection_opened: 'A connection with {peer} was opened',
  connection_closed: 'The connection with {peer} was closed: {reason}',
  path_direct: 'The path to {peer} is direct',
  path_indirect: 'The path to {peer} is not direct: {reason}',
  path_failed: 'A path to {peer} failed, and another is being tried',
  peer_forbidden: 'A request from {peer} was denied: {what}',
  reachability_changed: 'This node’s reachability is {result}',
  mesh_joined: 'This node joined the mesh through {through}',
  service_connected: '{peer} connected to the service {service}',
  durable_gap: 'The subscription {name} missed messages from {peer}, {messages} in all',
  group_founded: 'This node founded the Raft group of the realm {realm}',
  group_led: 'This node leads its Raft group',
  link_up: 'The link {link} is up',
  link_down: 'The link {link} is down: {error}',
  plugin_started: 'Version {version} of the plugin {plugin} started',
  plugin_failed: 'The plugin {plugin} cannot run: {error}',
  plugin_error: 'The plugin {plugin} had an error: {error}',
}));

/** The field that selects among the sentences of one event. */
const VARIANTS = new Map(Object.entries({
  board_decided: 'decision', config_changed: 'action', config_changed_locally: 'action', policy_deployed: 'withdrawn', user_changed: 'is_removed',
}));

/** The name of the account that runs a node. */
const LOCAL_USER = "the node's user";

/** Fields with an explanation, which ends the sentence. */
const CAUSES = ['error', 'reason', 'cause', 'failure', 'refusal', 'refused', 'what'];

/** Replaces the ids of known nodes with links. @param {string} text @returns {import('./dom.js').Child} */
function withNames(text) {
  const parts = text.split(MENTION);
  return parts.map((part, at) => {
    if (at % 3 === 0) return part;
    const id = idStartingWith(parts[at - (at % 3) + 1]);
    return id ? at % 3 === 1 && node(id) : part;
  });
}

/** Renders a text from the node with the names of nodes, and with topics in the user's spelling. @param {string} text */
export const explanation = (text) => prose(text.replace(TOPIC, spelled)).map((part) => (typeof part === 'string' ? withNames(part) : part));

/**
 * Renders a field of an event, with node ids as links.
 * @param {NodeEvent} event
 * @param {string} name
 */
export function fieldValue({ event, fields }, name) {
  const value = fields[name];
  if (['topic', 'pattern', 'procedure'].includes(name) || (event === 'client_forbidden' && name === 'name')) return h('code', {}, spelled(value));
  if (event.startsWith('config_changed') && ['key', 'value'].includes(name)) return h('code', {}, value);
  if (!ID.test(value)) return CAUSES.includes(name) ? explanation(value) : value;
  return name !== 'key' || idStartingWith(value) ? node(value) : h('span', { class: 'mono', title: value }, short(value));
}

/** Renders another node's request to the admin API. @param {NodeEvent} event */
function remoteChange(event) {
  const { request = '', user, outcome = '' } = event.fields;
  const purpose = purposeOf(request);
  const subject = purpose?.value && [' (', fieldValue({ ...event, fields: { [purpose.field]: purpose.value } }, purpose.field), ')'];
  return [fieldValue(event, 'peer'), ' asked this node ', purpose ? ['to ', purpose.text, subject] : ['for the change ', h('code', {}, request)],
    user && user !== LOCAL_USER && [', on behalf of ', fieldValue(event, 'user')], !outcome.startsWith('2') && `, without success: ${outcome}`, '.'];
}

/** Renders an event. One without a template keeps the node's text, followed by its fields. @param {NodeEvent} event */
export function eventSentence(event) {
  const { text, fields } = event;
  if (event.event === 'remote_change') return remoteChange(event);
  const variant = VARIANTS.get(event.event);
  const parts = TEMPLATES.get(variant ? `${event.event} ${fields[variant]}` : event.event)?.split(/[{}]/);
  if (parts?.every((part, at) => at % 2 === 0 || fields[part])) return [parts.map((part, at) => (at % 2 ? fieldValue(event, part) : part)), '.'];
  const cause = CAUSES.find((name) => fields[name]);
  const details = Object.keys(fields).filter((name) => name !== cause && fields[name])
    .map((name, at) => [at > 0 && ', ', name.replaceAll('_', ' '), ' ', fieldValue(event, name)]);
  return [prose(text.charAt(0).toUpperCase() + text.slice(1)), details.length > 0 && [' (', details, ')'], cause && [': ', fieldValue(event, cause)], '.'];
}
