// The ticket, configuration and command with which a board becomes a site.

import { get, post } from './api.js';
import { command, shell } from './commands.js';
import { draw, h } from './dom.js';
import { select } from './form.js';
import { rows } from './live.js';
import { finding } from './problems.js';
import { to } from './route.js';
import { field } from './ui.js';

/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {{name: string, settings: Record<string, string>, ticket: import('../types.d.ts').NewTicket, hasFleetFile: boolean}} Setup */

const TICKET_DAYS = 7;

/** The server's keys that a site needs the same values for. */
const INHERITED_KEYS = ['fleet.report', 'node.realms', 'scope.prefix', 'security.policy_from_mesh'];

/** The settings of a site whose server has no fleet file. */
const STARTER_SETTINGS = { 'gateway.mqtt': '"0.0.0.0:1883"', 'scope.export': '["#"]' };

/** A key that release 0.4.0 lacks. Its line gets a marker, which makes it a comment for that release. */
const PARTIAL_START = 'supervision.partial_start';

/** Creates a ticket for one board with the scope `name`. @param {string} name @returns {Promise<Setup>} */
export async function prepareBoard(name) {
  const [assigned, config] = await Promise.all([get(`/v1/fleet/sites/${encodeURIComponent(name)}`), get('/v1/config')]);
  const ticket = await post('/v1/mesh/tickets', { roles: [`scope.${name}`], expires_ms: TICKET_DAYS * 86_400_000 });
  const hasFleetFile = assigned.version > 0;
  /** @type {Record<string, string>} */
  const settings = { ...(hasFleetFile ? assigned.settings : STARTER_SETTINGS), 'admin.remote': '"change"' };
  for (const { key, value, source } of config) {
    if (INHERITED_KEYS.includes(key) && source !== 'default') settings[key] ??= JSON.stringify(value);
  }
  settings[PARTIAL_START] ??= 'true';
  const fixed = { 'bootstrap.enrol_in_background': true, 'bootstrap.ticket': ticket.ticket, 'node.name': name, 'scope.enabled': true, 'scope.name': name };
  for (const [key, value] of Object.entries(fixed)) settings[key] = JSON.stringify(value);
  return { name, settings, ticket, hasFleetFile };
}

/** @param {Setup} setup @param {boolean} isPackage */
function script({ name, settings }, isPackage) {
  const all = isPackage ? { ...settings, 'node.data_dir': '"/var/lib/macula/node"' } : settings;
  const lines = Object.entries(all).filter(([, value]) => value).sort()
    .map(([key, value]) => `${key === PARTIAL_START ? '#!0.5.0 ' : ''}${key} = ${value}`);
  const file = `./${name}.toml`;
  const first = isPackage ? "sudo install -b -m 640 -g macula /dev/stdin /etc/macula/macula.toml <<'EOF' &&" : `(umask 077; cat > ${shell(file)}) <<'EOF' &&`;
  const last = isPackage ? 'sudo systemctl restart macula' : shell('macula_ctl', 'start', '--name', name, '--config', file);
  return [first, ...lines, 'EOF', last].join('\n');
}

/**
 * Renders the command for the board, and reports the board's arrival.
 * @param {Setup} setup
 * @param {AbortSignal} signal
 * @param {string} [formerId] the board that this one replaces
 */
export function setupSteps(setup, signal, formerId) {
  const { name, ticket, hasFleetFile } = setup;
  const box = h('div', {});
  const kind = select('installation', [['package', 'Debian package'], ['program', 'Only the program']]);
  const show = () => draw(box, command(script(setup, kind.value === 'package')));
  kind.onchange = show;
  show();
  const arrival = h('div', { role: 'status' });
  rows('sites', (all) => {
    /** @type {Site | undefined} */
    const site = [...all.values()].find(({ id, scope, state }) => scope === name && id !== formerId && state === 'alive');
    draw(arrival, finding(site ? { tone: 'ok', text: [`${name} is online. `, h('a', { href: to('sites', [site.id]) }, 'Open its page')] }
      : { tone: 'none', text: `Waiting for ${name} …`, remedy: 'You can close this dialog once you have copied the command' }));
  }, signal);
  return [
    arrival,
    field('Installation on the board', kind),
    h('p', {}, `Install Macula on the board, and run this there. Its ticket admits one board within ${TICKET_DAYS} days, and is shown only once. Treat it like a password.`),
    box,
    !hasFleetFile && h('p', { class: 'about' }, 'This server has no fleet file, so the site exports all its topics. Shorten ', h('code', {}, 'scope.export'), ' on a metered link.'),
    ticket.private && !ticket.hosts?.length && finding({ tone: 'warning', text: `The board must be able to reach ${ticket.addrs.join(' or ')}.`,
      remedy: 'For a board on another network, first run `macula_ctl fleet init --advertise HOST` at this server' }),
  ];
}
