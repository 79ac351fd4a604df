// Dialogs for inviting nodes to a closed mesh and for revoking members.

import { post } from './api.js';
import { openDialog } from './dialog.js';
import { draw, h } from './dom.js';
import { form, input, select } from './form.js';
import { count, duration } from './format.js';
import { nameOf, node } from './names.js';
import { session } from './session.js';
import { button, copy, facts, field, toast } from './ui.js';

/** @typedef {import('../types.d.ts').Access} Access */

/** Maximum number of nodes that a ticket admits. */
const USES_MAX = 1000;

const HOUR_MS = 3_600_000;

/** Choices for a ticket's lifetime. @type {[number, string][]} */
const LIFETIMES = [[HOUR_MS / 6, '10 minutes'], [HOUR_MS, '1 hour'], [24 * HOUR_MS, '1 day'], [7 * 24 * HOUR_MS, '7 days'], [30 * 24 * HOUR_MS, '30 days']];

/**
 * Returns whether to offer the user to invite and revoke.
 * @param {Access | undefined} access
 * @returns {access is Access}
 */
export const mayAdmit = (access) => session.isOperator && Boolean(access?.closed);

/**
 * Renders the button that opens the invitation dialog.
 * @param {Access} access
 * @param {AbortSignal} signal closes the dialog
 */
export const inviteButton = (access, signal) => button('Invite', () => {
  const content = h('div', { class: 'stack' });
  draw(content, missingKey(access) ?? inviteForm(content));
  openDialog('Invite nodes', content, signal);
}, { title: 'Create a ticket for nodes without a scope, such as a laptop' });

/** @param {HTMLElement} content the element in which the ticket replaces the form */
function inviteForm(content) {
  const fields = h('div', { class: 'fields' },
    field('Number of nodes', input('count', '1', { type: 'number', min: 1, max: USES_MAX, required: true, autofocus: true })),
    field('Expires after', select('expires', LIFETIMES.map(([ms, text]) => [String(ms), text]), String(HOUR_MS))),
    field('Roles', input('roles', '', { placeholder: 'sensor, monitoring' }), 'Optional. Policies grant permissions by role.'));
  return form('Create ticket', fields, async (values) => {
    const invite = { count: Number(values.count), expires_ms: Number(values.expires), roles: values.roles.split(/[\s,]+/).filter(Boolean) };
    content.replaceChildren(...ticketOf(await post('/v1/mesh/tickets', invite), invite));
    content.querySelector('button')?.focus();
    return null;
  });
}

/**
 * @param {import('../types.d.ts').NewTicket} created
 * @param {{count: number, expires_ms: number, roles: string[]}} invite
 */
function ticketOf({ ticket, addrs, relay_addrs = [], private: isPrivate }, invite) {
  const command = `macula_ctl start --join ${ticket}`;
  const isLoopback = addrs.every((addr) => /^(127\.|\[::1\])/.test(addr));
  const limit = isLoopback ? 'The node listens on loopback only, so the ticket works only on its machine.'
    : isPrivate && 'All addresses are private, so the ticket does not work from the internet.';
  const address = (/** @type {string} */ addr) => h('div', {}, h('span', { class: 'mono wrap' }, addr), relay_addrs.includes(addr) && h('small', {}, ' relay'));
  return [
    h('p', {}, 'The ticket is shown only once. Anyone who has it can join, so treat it like a password.'),
    h('p', { class: 'command ticket' }, h('code', {}, ticket), copy(ticket, 'the ticket')),
    h('p', {}, 'Run this on each new machine:'),
    h('p', { class: 'command' }, h('code', {}, command), copy(command, 'the command')),
    facts([
      ['Valid for', `${count(invite.count, 'node')} and ${duration(invite.expires_ms)}`],
      ['Roles', invite.roles.length > 0 && invite.roles.map((role) => h('span', { class: 'tag' }, role))],
      ['Addresses', [addrs.map(address), limit && h('p', { class: 'about' }, limit)]],
    ]),
  ];
}

/**
 * Renders the button that revokes a member after confirmation.
 * @param {string} id
 * @param {Access} access
 * @param {AbortSignal} signal closes the dialog
 */
export const revokeButton = (id, access, signal) => button('Revoke …', () => {
  const name = nameOf(id);
  const consequences = [
    h('p', {}, 'All other members disconnect from it and reject it from then on. ',
      h('code', {}, 'macula_ctl cert revoke --undo'), ' or a new ticket readmits it.'),
    // Names are self-assigned and need not be unique.
    facts([['Id', h('span', { class: 'mono wrap' }, id)]]),
    access.holders.includes(id) && h('p', { class: 'notice', 'data-tone': 'warning' }, h('span', {},
      'This member holds the authority’s key and could readmit itself. Run ', h('code', {}, 'macula_ctl cert rotate --at-once'), ' first.')),
  ];
  const confirm = form('Revoke', consequences, async () => {
    await post('/v1/mesh/revoke', { node: id });
    dialog.close();
    toast(`${name} is revoked`);
    return null;
  });
  const dialog = openDialog(`Revoke ${name}?`, missingKey(access) ?? confirm, signal);
}, { class: 'danger' });

/** Explains why this node cannot sign, or returns null if it can. @param {Access} access */
export function missingKey({ holds_key, key_locked, holders }) {
  if (key_locked) return h('p', {}, 'The authority’s key is locked. Run ', h('code', {}, 'macula_ctl cert unlock'), ' on this node’s machine.');
  if (holds_key) return null;
  return h('div', { class: 'stack' },
    h('p', {}, 'This node does not hold the authority’s key. Use the console of a node that does.'),
    holders.length > 0 && h('ul', { class: 'faces' }, holders.map((id) => h('li', {}, node(id)))));
}
