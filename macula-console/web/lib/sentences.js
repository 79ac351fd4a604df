// Renders the node's events as sentences.

import { h } from './dom.js';
import { id as short } from './format.js';
import { knownNodes, node } from './names.js';
import { spelled } from './spelling.js';
import { prose } from './ui.js';

/** @typedef {import('../types.d.ts').NodeEvent} NodeEvent */

/** Matches node ids and directory keys. */
const ID = /^[a-z2-7]{52}$/;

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
  'board_decided approve': 'The board {name} was approved by {user}',
  'board_decided replace': 'A new board for {name} was allowed by {user}',
  'board_decided cancel': 'The replacement of {name} was cancelled by {user}',
  fleet_applied: 'A fleet file was applied by {user}',
  'policy_deployed false': '{by} deployed a policy',
  'policy_deployed true': '{by} withdrew the policy',
  policy_in_force: 'A policy with {rules} rules is in force',
  'user_changed false': 'The password of the user {user} was set',
  'user_changed true': 'The user {user} was removed',
  client_connected: 'A device at {from} signed in as {user}',
  client_refused: 'The device {client} at {from} was refused as user {user}: {reason}',
  client_disconnected: 'The device {client} at {from} was disconnected: {reason}',
  client_ended: 'A device of the user {user} at {from} lost its access: {reason}',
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
  remote_change: '{peer} requested {request} for {user}: {outcome}',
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
const VARIANTS = new Map(Object.entries({ board_decided: 'decision', policy_deployed: 'withdrawn', user_changed: 'is_removed' }));

/** Fields with an explanation, which ends the sentence. */
const CAUSES = ['error', 'reason', 'cause', 'failure', 'refusal', 'refused', 'what'];

/**
 * Renders a field of an event, with node ids as links.
 * @param {NodeEvent} event
 * @param {string} name
 */
export function fieldValue({ event, fields }, name) {
  const value = fields[name];
  if (['topic', 'pattern', 'procedure'].includes(name) || (event === 'client_forbidden' && name === 'name')) return h('code', {}, spelled(value));
  if (!ID.test(value)) return CAUSES.includes(name) ? prose(value) : value;
  return name !== 'key' || knownNodes().has(value) ? node(value) : h('span', { class: 'mono', title: value }, short(value));
}

/** Renders an event. One without a template keeps the node's text, followed by its fields. @param {NodeEvent} event */
export function eventSentence(event) {
  const { text, fields } = event;
  const variant = VARIANTS.get(event.event);
  const parts = TEMPLATES.get(variant ? `${event.event} ${fields[variant]}` : event.event)?.split(/[{}]/);
  if (parts?.every((part, at) => at % 2 === 0 || fields[part])) return [parts.map((part, at) => (at % 2 ? fieldValue(event, part) : part)), '.'];
  const cause = CAUSES.find((name) => fields[name]);
  const details = Object.keys(fields).filter((name) => name !== cause && fields[name])
    .map((name, at) => [at > 0 && ', ', name.replaceAll('_', ' '), ' ', fieldValue(event, name)]);
  return [prose(text.charAt(0).toUpperCase() + text.slice(1)), details.length > 0 && [' (', details, ')'], cause && [': ', fieldValue(event, cause)], '.'];
}
