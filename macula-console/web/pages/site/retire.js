// The dialog that retires a site.

import { missingKey } from '../../lib/admission.js';
import { post } from '../../lib/api.js';
import { openDialog } from '../../lib/dialog.js';
import { draw, h } from '../../lib/dom.js';
import { isPresent, lastSeen, shownBacklog, siteName } from '../../lib/fleet.js';
import { form } from '../../lib/form.js';
import { count, number } from '../../lib/format.js';
import { to } from '../../lib/route.js';
import { button, facts, prose } from '../../lib/ui.js';

/** @typedef {import('../../types.d.ts').Access} Access */
/** @typedef {import('../../types.d.ts').FleetSite} Site */

/** The name of the durable subscription through which a gateway receives its clients' messages. */
const GATEWAY_SUBSCRIPTION = 'gateway-sessions';

/**
 * Renders the button that retires a site after confirmation.
 * @param {Site} site
 * @param {Access} access
 * @param {AbortSignal} signal closes the dialog
 */
export const retireButton = (site, access, signal) => button('Retire …', () => {
  const name = siteName(site);
  const warning = (/** @type {string} */ text) => h('p', { class: 'notice', 'data-tone': 'warning' }, h('span', {}, prose(text)));
  const consequences = [
    h('p', {}, 'This revokes the site’s certificate, ends its MQTT sessions, and deletes its durable subscriptions with their backlogs on all nodes.'),
    // Names are self-assigned and need not be unique.
    facts([['Id', h('span', { class: 'mono wrap' }, site.id)], ['Last seen', lastSeen(site)], ['Backlog here', shownBacklog(site.backlog)]]),
    isPresent(site) && warning('This site is alive, and will be disconnected.'),
    access.holders.includes(site.id) && warning('This site holds the authority’s key. If it may be in other hands, also run `macula_ctl cert rotate --at-once`.'),
  ];
  const content = h('div', { class: 'stack' });
  draw(content, missingKey(access) ?? form('Retire', consequences, async () => {
    content.replaceChildren(...outcomeOf(await post(`/v1/sites/${site.id}/retire`, { force: isPresent(site) })));
    dialog.querySelector('h2')?.replaceChildren(`${name} is retired`);
    content.querySelector('a')?.focus();
    return null;
  }));
  const dialog = openDialog(`Retire ${name}?`, content, signal);
}, { class: 'danger' });

/** @param {import('../../types.d.ts').SiteRetired} retired */
function outcomeOf({ subscriptions, sessions, session_messages, everywhere }) {
  return [
    h('p', {}, subscriptions.length + sessions > 0 ? 'This node has discarded:' : 'This node held no subscriptions or sessions for it.'),
    facts([
      ...subscriptions.map((it) => /** @type {[string, string]} */ ([it.name === GATEWAY_SUBSCRIPTION ? 'For MQTT clients' : it.name, count(it.messages, 'message')])),
      ['MQTT sessions', sessions > 0 && `${number(sessions)}, with ${count(session_messages, 'message')}`],
    ]),
    h('p', {}, everywhere ? 'The other nodes follow, and those that are offline do so when they return.'
      : prose('The other nodes keep their backlogs, because the policy does not give this node `admin = "operator"`.')),
    h('p', {}, h('a', { href: to('sites') }, 'Back to the sites')),
  ];
}
