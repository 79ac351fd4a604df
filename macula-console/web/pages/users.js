// Users page: the users of the fleet file, and those of this node's gateway with their passwords.

import { del, get, put } from '../lib/api.js';
import { openDialog } from '../lib/dialog.js';
import { draw, h } from '../lib/dom.js';
import { form, input } from '../lib/form.js';
import { number } from '../lib/format.js';
import { to } from '../lib/route.js';
import { session } from '../lib/session.js';
import { poll } from '../lib/stream.js';
import { table } from '../lib/table.js';
import { button, empty, failure, field, prose, toast } from '../lib/ui.js';

/** @typedef {{name: string}} User */
/** @typedef {import('../types.d.ts').FleetUser} FleetUser */
/** @typedef {{signal: AbortSignal, reload: () => Promise<void>}} Editing */

/** Interval between refreshes of the list. */
const PERIOD_MS = 5000;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'users',
  title: 'Users',
  open(root, { signal }) {
    const note = h('div', {});
    const take = (/** @type {User[]} */ users) => {
      draw(note);
      list.update(users);
    };
    const fail = (/** @type {unknown} */ error) => draw(note, failure(error));
    const editing = { signal, reload: () => get('/v1/users').then(take, fail) };
    const actions = (/** @type {User} */ { name }) => [
      button('Change password', () => setPassword(name, editing), { class: 'compact', 'aria-label': `Change password of ${name}` }), ' ',
      button('Remove', () => remove(name, editing), { class: 'compact danger', 'aria-label': `Remove ${name}` }),
    ];
    /** @type {import('../lib/table.js').Column<User>[]} */
    const columns = [{ title: 'User', show: ({ name }) => h('a', { href: to('clients', [], { q: name }), title: 'Show clients' }, name) }];
    if (session.isOperator) columns.push({ title: 'Actions', show: actions, by: () => 0, kind: 'wrap', width: '17rem' });
    /** @type {import('../lib/table.js').Table<User>} */
    const list = table({
      label: 'Users', columns, key: ({ name }) => name, filter: 'Filter users',
      tools: session.isOperator && button('Add user', () => setPassword(null, editing), { class: 'main' }),
      empty: empty('No user has a password at this node.'),
    });
    const about = h('p', { class: 'about' }, 'These users sign in to this node’s gateway with a password. Each gateway reads its own users file. ',
      h('a', { href: to('access') }, 'The policy'), ' decides what they may do.', !session.isOperator && ' Changes require the operator role.');
    const fleet = h('div', { class: 'stack', hidden: true });
    const showFleet = (/** @type {Node[]} */ parts) => {
      fleet.hidden = !parts.length;
      fleet.append(...parts);
    };
    root.append(fleet, about, note, list.element);
    // An older release lacks the route.
    get('/v1/fleet/users', {}, signal).then((users) => showFleet(fleetUsers(users)), (error) => error.status === 404 || signal.aborted || showFleet([failure(error)]));
    poll(PERIOD_MS, (seen) => get('/v1/users', {}, seen), { take, fail }, signal);
  },
};

/** @param {FleetUser} user */
function sitesOf({ sites, site_count }) {
  const others = site_count - sites.length;
  return site_count ? `${sites.join(', ')}${others > 0 ? ` and ${number(others)} more` : ''}` : 'none yet';
}

/** Renders the users of the fleet file, and the heading that sets this node's apart from them. @param {FleetUser[]} users */
function fleetUsers(users) {
  if (!users.length) return [];
  const list = table({
    label: 'Users at the sites', rows: users, key: ({ name }) => name, filter: 'Filter the sites’ users', param: 'sites',
    columns: [
      { title: 'User', width: '30%', by: ({ name }) => name, show: ({ name }) => h('a', { href: to('clients', [], { q: name }), title: 'Show clients' }, name) },
      { title: 'Sites', show: sitesOf },
    ],
  });
  const about = 'These users are in the fleet file. Change them there, and run `macula_ctl fleet apply`. A user that was added at a site is listed in that site’s console.';
  return [h('h2', {}, 'At the sites'), h('p', { class: 'about' }, prose(about)), list.element, h('h2', {}, 'At this node')];
}

/**
 * Opens the dialog that adds a user or changes a password.
 * @param {string | null} known the user, or null for a new one
 * @param {Editing} editing
 */
function setPassword(known, { signal, reload }) {
  const secret = (/** @type {string} */ name) => input(name, '', { type: 'password', required: true, autocomplete: 'new-password' });
  const fields = [
    known === null ? field('Name', input('user', '', { required: true, autofocus: true }))
      : h('p', {}, 'Clients that signed in with the old password are disconnected.'),
    field('Password', secret('password')),
    field('Repeat the password', secret('repeated')),
  ];
  const save = form('Save', fields, async ({ user, password, repeated }) => {
    const name = known ?? user.trim();
    if (password !== repeated) throw new Error('the passwords differ: enter the same one twice');
    const exists = known === null && (await get('/v1/users')).some((/** @type {User} */ other) => other.name === name);
    if (exists) throw new Error(`the user “${name}” already exists: choose another name, or change that user’s password`);
    const { was_there } = await put('/v1/users', { name, password });
    dialog.close();
    toast(was_there ? `Password of ${name} changed` : `User ${name} added`);
    await reload();
    return null;
  });
  const dialog = openDialog(known === null ? 'Add a user' : `Change the password of ${known}`, save, signal);
}

/**
 * Removes a user after confirmation.
 * @param {string} name
 * @param {Editing} editing
 */
function remove(name, { signal, reload }) {
  const consequences = h('p', {}, 'The user’s clients are disconnected, and their sessions are deleted. A client certificate with this name still signs in.');
  const confirm = form('Remove', consequences, async () => {
    await del('/v1/users', {}, { name });
    dialog.close();
    toast(`User ${name} removed`);
    await reload();
    return null;
  });
  const dialog = openDialog(`Remove ${name}?`, confirm, signal);
}
