// Turns the facts about a site into a list of problems, each with its remedy.

import { shell } from './commands.js';
import { h } from './dom.js';
import { answerError, isPresent, lastSeen, quietFor } from './fleet.js';
import { count, duration } from './format.js';
import { icon } from './icons.js';
import { explanation } from './sentences.js';
import { prose, sentence } from './ui.js';

/** @typedef {import('./dom.js').Child} Child */
/** @typedef {import('../types.d.ts').FleetSite} Site */
/** @typedef {import('../types.d.ts').HealthCheck} HealthCheck */

/**
 * @typedef {object} Problem
 * @property {'failed' | 'warning'} tone
 * @property {string} label a word or two, for lists of sites
 * @property {Child} text
 * @property {string} [remedy] text with commands in backticks
 */

/** Time without a message after which a site that is online needs attention. */
const QUIET_MAX_MS = 24 * 3_600_000;

/** Subjects of the health checks whose names do not explain themselves. */
const SUBJECTS = new Map(Object.entries({
  gateway: 'its clients or listeners', durable: 'its backlog', config: 'its settings', mesh: 'its connection to the mesh', store: 'its stored data',
  group: 'its Raft group', state: 'shared state', files: 'open files', pubsub: 'message processing', rpc: 'calls',
}));

/** @param {string[]} checks */
const subjectsOf = (checks) => checks.map((name) => SUBJECTS.get(name) ?? `its ${name.replaceAll('_', ' ')}`).join(' and ');

/** @param {HealthCheck} check @returns {Problem} */
export const checkProblem = ({ status, message, mend }) =>
  ({ tone: status === 'failed' ? 'failed' : 'warning', label: status === 'failed' ? 'unhealthy' : 'degraded', text: explanation(sentence(message)), remedy: mend });

/** @param {Site} site @returns {Problem | undefined} */
function absence(site) {
  const seen = site.last_seen_ms ? [' Last seen ', lastSeen(site), '.'] : [];
  switch (site.state) {
    case 'missing':
      return { tone: 'failed', label: 'missing', text: ['It has stopped answering.', seen],
        remedy: 'Check its power and its uplink. If only the uplink is down, its devices keep working, and their stored readings arrive when it returns' };
    case 'left':
      return { tone: 'warning', label: 'left', text: ['Its node was shut down.', seen],
        remedy: 'Switch the board on, or run `sudo systemctl start macula` on it. If it is gone for good, retire the site' };
    case 'suspect':
      return { tone: 'warning', label: 'suspect', text: 'It has missed its latest heartbeats.', remedy: 'A weak uplink often recovers by itself. Otherwise the site is reported missing shortly' };
    case 'revoked':
      return { tone: 'failed', label: 'revoked', text: 'Its certificate is revoked.', remedy: 'Readmit it with `macula_ctl cert revoke --undo`, or retire it' };
    default:
      return undefined;
  }
}

/**
 * Returns a site's problems, with the most urgent first.
 * @param {Site} site
 * @param {HealthCheck[]} [checks] its health report, which has more detail than its row
 * @param {string} [handle] its name in commands
 */
export function problemsOf(site, checks, handle = site.id) {
  const ctl = site.is_self ? 'macula_ctl' : shell('macula_ctl', '--site', handle);
  const absent = absence(site);
  const problems = absent ? [absent] : [];
  for (const { description } of site.clones ?? []) {
    problems.push({ tone: 'warning', label: 'cloned', text: `A clone of its card has the same key, and is refused: ${description}.`,
      remedy: `Stop the clone’s node, and run \`macula_ctl fleet reset\` there. If it replaces the original, run \`${shell('macula_ctl', 'fleet', 'adopt', handle)}\`` });
  }
  if (site.lost_messages) {
    problems.push({ tone: 'failed', label: 'losses', text: `${count(site.lost_messages, 'message')} lost.`,
      remedy: `\`${ctl} durable losses\` lists the causes, and with \`--clear\` dismisses them` });
  }
  const located = (/** @type {HealthCheck} */ check) =>
    (!site.is_self && check.mend?.includes('macula_ctl') ? { ...check, mend: `${sentence(check.mend)} To run a command at this site, start it with \`${ctl}\`` } : check);
  if (checks) problems.push(...checks.filter(({ status }) => status !== 'ok').map(located).map(checkProblem));
  else if (site.failed_checks.length > 0) {
    problems.push({ tone: site.health === 'unhealthy' ? 'failed' : 'warning', label: site.health ?? 'degraded',
      text: `It ${isPresent(site) ? 'reports' : 'last reported'} a problem with ${subjectsOf(site.failed_checks)}.`,
      remedy: isPresent(site) ? `\`${ctl} health\` has the details and the fix` : undefined });
  }
  if (site.settings === 'refused' || site.settings === 'rolled_back') {
    problems.push({ tone: 'warning', label: 'settings', text: prose(sentence(`It has ${site.settings.replace('_', ' ')} its settings: ${site.settings_problem ?? 'the reason is unknown'}`)),
      remedy: 'Correct the fleet file and run `macula_ctl fleet apply`. With `--retry`, the site tries unchanged settings again' });
  } else if (site.settings_problem) {
    problems.push({ tone: 'warning', label: 'settings', text: prose(sentence(`It waits for its settings: ${site.settings_problem}`)) });
  }
  if (absent) return problems;
  const error = !checks && answerError(site);
  if (error) problems.push({ tone: 'warning', label: 'no answer', text: prose(sentence(`It is online, but its health is unknown: ${error}`)), remedy: 'Run `macula_ctl health` on the board' });
  const quietMs = quietFor(site) ?? 0;
  if (quietMs > QUIET_MAX_MS) {
    problems.push({ tone: 'warning', label: 'quiet', text: `It is online, but no client has published for ${duration(quietMs)}.`, remedy: 'Check the devices’ power and their network' });
  }
  return problems;
}

/** Renders a finding and its remedy. @param {{tone: string, text: Child, remedy?: string}} finding */
export const finding = ({ tone, text, remedy }) => h('div', { class: 'notice finding', 'data-tone': tone },
  icon(tone === 'ok' || tone === 'none' ? tone : 'warning'), h('div', {}, h('p', {}, h('strong', {}, text)), remedy && h('p', {}, prose(sentence(remedy)))));
