// Dialogs that add a site, approve a waiting board and replace a board.

import { missingKey } from './admission.js';
import { del, get, put } from './api.js';
import { prepareBoard, setupSteps } from './board-setup.js';
import { command } from './commands.js';
import { openDialog } from './dialog.js';
import { draw, h } from './dom.js';
import { isLocalOperator, isPresent, knownSites, lastSeen } from './fleet.js';
import { form, input } from './form.js';
import { ago, count, id as short, number } from './format.js';
import { finding } from './problems.js';
import { session } from './session.js';
import { poll } from './stream.js';
import { button, card, facts, failure, field, prose, toast } from './ui.js';

/** @typedef {import('./dom.js').Child} Child */
/** @typedef {import('../types.d.ts').Access} Access */
/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {import('../types.d.ts').WaitingBoard} Board */

/** Interval between refreshes of the waiting boards. */
const PERIOD_MS = 3000;

/** Maximum number of waiting boards that are listed without being expanded. */
const LISTED_MAX = 5;

/** Returns the route that marks a site's board for replacement. @param {string} scope */
const replacementRoute = (scope) => `/v1/fleet/replacements/${encodeURIComponent(scope)}`;

/** @typedef {{signal: AbortSignal, show: (title: string, ...content: Child[]) => void, close: () => void}} Steps */

/** Opens a dialog whose content changes from step to step. @param {AbortSignal} signal @returns {Steps} */
function openSteps(signal) {
  const body = h('div', {});
  const dialog = openDialog('', body, signal);
  const closed = new AbortController();
  dialog.addEventListener('close', () => closed.abort());
  return {
    signal: closed.signal,
    close: () => dialog.close(),
    show(title, ...content) {
      dialog.setAttribute('aria-label', title);
      dialog.querySelector('h2')?.replaceChildren(title);
      body.replaceChildren(h('div', { class: 'stack' }, content));
      /** @type {HTMLElement} */ (body.querySelector('input, select') ?? dialog.querySelector('button')).focus();
    },
  };
}

/** @param {string} name @param {AbortSignal} signal */
const siteWithScope = async (name, signal) => (await knownSites(signal)).find(({ scope }) => scope?.toLowerCase() === name.toLowerCase());

/**
 * Renders the button that adds a site, for operators.
 * @param {Access | undefined} access
 * @param {AbortSignal} signal closes the dialog
 */
export const addSiteButton = (access, signal) => isLocalOperator() && button('Add a site', () => {
  const steps = openSteps(signal);
  const obstacle = access?.closed ? missingKey(access) : [
    h('p', {}, 'Sites join a closed mesh. Run this once on the server, with the name under which they can reach it:'),
    command('macula_ctl fleet init --advertise HOST'),
  ];
  steps.show('Add a site', obstacle ?? [nameForm(steps), waitingBoards(steps.signal)]);
}, { class: 'main' });

/** @param {Steps} steps */
function nameForm(steps) {
  const name = field('Name', input('site', '', { required: true, placeholder: 'van-7' }),
    'The name is also the site’s scope, which keeps its topics and devices apart from those of other sites. To replace a board, enter its site’s name.');
  return form('Create the command', name, async (values) => {
    const scope = values.site.trim();
    if (!/^\w[\w-]{0,31}$/.test(scope)) throw new Error('a name has up to 32 letters from a to z, digits, `_` and `-`, and does not start with `-`');
    const existing = await siteWithScope(scope, steps.signal);
    if (existing) return h('p', {}, `The site ${existing.scope} exists. Choose another name, or `, button('Replace its board …', () => confirmReplacement(existing, steps)));
    steps.show(`Add the site ${scope}`, setupSteps(await prepareBoard(scope), steps.signal));
    return null;
  }, { more: h('small', {}, prose('For many boards, put the output of `macula_ctl fleet image` into one image.')) });
}

/**
 * Renders the button that replaces the board of a site with a scope.
 * @param {Site} site
 * @param {AbortSignal} signal closes the dialog
 */
export const replaceButton = (site, signal) => button('Replace the board …', () => confirmReplacement(site, openSteps(signal)));

/**
 * @param {Site} site
 * @param {Steps} steps
 * @param {Board} [waiting] the new board, if it already has a ticket
 */
function confirmReplacement(site, steps, waiting) {
  const scope = site.scope ?? '';
  const consequences = [
    h('p', {}, 'The next board that asks for this name gets the site’s part of the fleet file, its exported and imported retained values, and its waiting commands. ',
      'The old board is then retired. Whatever is only on its card is lost.'),
    facts([['Old board', [h('code', {}, short(site.id)), ', last seen ', lastSeen(site)]], ['New board', waiting && [h('code', {}, short(waiting.id)), ` at ${waiting.address}`]]]),
    isPresent(site) && finding({ tone: 'warning', text: 'The old board is still online, and will be disconnected.' }),
  ];
  steps.show(`Replace the board of ${scope}?`, form('Replace', consequences, async () => {
    await put(replacementRoute(scope));
    if (waiting) {
      steps.close();
      toast(`The new board of ${scope} asks again within two minutes`);
    } else {
      const image = h('p', {}, `A board with the fleet’s image and the name ${scope} only needs to be switched on. Any other needs a command.`);
      const title = `Set up the new board of ${scope}`;
      steps.show(title, form('Create the command', image, async () => {
        steps.show(title, setupSteps(await prepareBoard(scope), steps.signal, site.id));
        return null;
      }));
    }
    return null;
  }));
}

/** Cancels a replacement, and withdraws the tickets with which another board could still enter the scope. @param {string} scope */
export async function keepBoard(scope) {
  for (const { id, state, roles } of await get('/v1/mesh/tickets')) {
    if (state === 'good' && roles.includes(`scope.${scope}`)) await del('/v1/mesh/tickets', {}, { ticket: id });
  }
  await del(replacementRoute(scope));
}

/** Ids of the boards that were approved here. They stay on the node's list until they ask again. */
const approved = new Set();

/**
 * Creates the list of boards that wait for a decision, which is empty if there are none.
 * @param {AbortSignal} signal
 * @param {(amount: number) => void} [onCount]
 */
export function waitingBoards(signal, onCount) {
  const element = h('div', {});
  /** @type {Board[]} */
  let boards = [];
  /** @type {unknown} */
  let refusal;
  const decide = async (/** @type {Board} */ board) => {
    refusal = undefined;
    try {
      if (board.is_name_taken) {
        const site = await siteWithScope(board.name, signal);
        if (!site) throw new Error('the board with this name is not on the list of sites: use `macula_ctl fleet replace`');
        confirmReplacement(site, openSteps(signal), board);
      } else {
        await put(`/v1/fleet/approvals/${board.id}`);
        approved.add(board.id);
      }
    } catch (error) {
      refusal = error;
    }
    show();
  };
  const action = (/** @type {Board} */ board) => {
    if (approved.has(board.id) && !board.is_name_taken) return h('span', {}, 'Approved. It joins within two minutes.');
    const verb = board.is_name_taken ? 'Replace' : 'Approve';
    return session.isOperator && button(board.is_name_taken ? `${verb} …` : verb, () => decide(board), { 'aria-label': `${verb} ${board.name}` });
  };
  const list = (/** @type {Board[]} */ listed) => h('ul', { class: 'boards' }, listed.map((board) => h('li', { 'data-key': board.id },
    h('span', {}, h('strong', {}, board.name), board.is_name_taken ? ' wants the name of an existing site.' : ' wants to join.',
      h('small', {}, h('code', {}, short(board.id)), ` at ${board.address}, `, ago(board.asked_ms, ' ago'))), action(board))));
  function show() {
    const more = boards.slice(LISTED_MAX);
    draw(element, boards.length > 0 && card(`${count(boards.length, 'board is', 'boards are')} waiting`, list(boards.slice(0, LISTED_MAX)),
      more.length > 0 && h('details', {}, h('summary', {}, `${number(more.length)} more`), list(more)), Boolean(refusal) && failure(refusal)));
    onCount?.(boards.length);
  }
  poll(PERIOD_MS, (seen) => get('/v1/fleet/boards', {}, seen), {
    take(/** @type {Board[]} */ found) {
      // The node orders them by their last request, which would move the buttons under the pointer.
      boards = found.sort((a, b) => (`${a.name} ${a.id}` < `${b.name} ${b.id}` ? -1 : 1));
      show();
    },
    fail: (error) => draw(element, failure(error)),
  }, signal);
  return element;
}
