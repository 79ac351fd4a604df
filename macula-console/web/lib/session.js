// The current user and the sign-in form.

import { del, get, LOCAL, post, signedOut, site } from './api.js';
import { h } from './dom.js';
import { badge, failure, field } from './ui.js';

/** Maximum time that the page stays empty while it asks a site for the user's role. */
const SITE_TIMEOUT_MS = 4000;

const SESSION = `${LOCAL}/v1/session`;

/** The signed-in user. The node enforces roles itself, so `isOperator` only affects the display. */
export const session = {
  name: '',
  isOperator: true,
  /** Whether the user is an operator of the node that serves the console, which is needed to look at other sites. */
  canSwitchSite: false,
  /** Whether the user signed in with a token or code, rather than a certificate or the local socket. */
  canSignOut: false,
};

/**
 * Signs in, using the one-time code that `macula_ctl console` puts in the URL if there is one.
 * @param {() => void} show called once the user is signed in, or immediately if there is a code
 * @param {() => void} start called after `show`, once the user is signed in
 */
export async function enter(show, start) {
  const code = /^#code=(.+)$/.exec(location.hash)?.[1];
  // Keep the one-time code out of the browser history.
  if (code) history.replaceState(null, '', '#/');
  const answer = code ? post(SESSION, { code }) : get(SESSION);
  if (code) show();
  try {
    setUser(await answer);
  } catch (error) {
    const { status } = /** @type {import('./api.js').ApiError} */ (error);
    if (status === 401 || status === 403) return showSignIn(code ? error : null);
    // Other errors are reported by the connection banner.
  }
  // A site that cannot be asked is reported by the connection banner too.
  if (site) session.isOperator = await get('/v1/session', {}, AbortSignal.timeout(SITE_TIMEOUT_MS)).then(({ role }) => role === 'operator', () => false);
  signedOut.addEventListener('change', () => showSignIn(null));
  if (!code) show();
  start();
}

/** @param {{name: string, role: string, by: string}} known */
function setUser({ name, role, by }) {
  Object.assign(session, { name, isOperator: role === 'operator', canSwitchSite: role === 'operator', canSignOut: by === 'token' || by === 'code' });
}

export async function signOut() {
  await del(SESSION).catch(() => null);
  location.reload();
}

/**
 * Shows the sign-in form.
 * @param {unknown} error the reason why the previous attempt failed
 */
function showSignIn(error) {
  if (document.querySelector('.sign-in')) return;
  const token = h('input', { type: 'password', name: 'token', autocomplete: 'current-password', required: true, spellcheck: 'false' });
  const feedback = h('div', { role: 'alert' }, error ? failure(error) : null);
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      await post(SESSION, { token: token.value.trim() });
      location.reload();
    } catch (error) {
      feedback.replaceChildren(failure(error));
      token.select();
    }
  };
  document.title = 'Sign in · Macula';
  document.body.replaceChildren(h('main', { class: 'sign-in' }, h('span', { class: 'mark', 'aria-hidden': 'true' }), h('h1', {}, 'Macula'),
    h('form', { onsubmit }, field('Token', token), h('button', { type: 'submit', class: 'main' }, 'Sign in'), feedback),
    h('p', {}, 'On the machine where the node runs, ', h('code', {}, 'macula_ctl console'), ' opens this page already signed in.'),
    h('p', {}, h('code', {}, 'macula_ctl token create NAME'), ' creates a token for another user.')));
  token.focus();
}

/** Renders the badge shown next to buttons that viewers cannot use. */
export const operatorsOnly = () => (session.isOperator ? null : badge('none', 'operators only'));
