// Asks one site for the details that its row in the list lacks. Nothing is polled across its uplink.

import { get, lines } from '../../lib/api.js';
import { atSite } from '../../lib/fleet.js';
import { nodeNow } from '../../lib/format.js';

/** @typedef {import('../../types.d.ts').FleetSite} Site */

/**
 * @typedef {object} Answers
 * @property {number} [at_ms] the time of the last answer
 * @property {import('../../types.d.ts').Device[]} [devices]
 * @property {unknown} [devicesError]
 * @property {import('../../types.d.ts').HealthCheck[]} [checks]
 * @property {import('../../types.d.ts').NodeEvent[]} [events] the gateway's latest events
 * @property {import('../../types.d.ts').GatewayListener[]} [listeners]
 * @property {import('../../types.d.ts').Backlog[]} [backlogs]
 * @property {Map<string, any>} [config]
 * @property {unknown} [adminError] the reason why the site's admin API did not answer
 */

const EVENTS_READ = 100;

/** Maximum number of sites whose answers are remembered. */
const REMEMBERED_MAX = 50;

/** Time after which a site counts as not answering. */
const TIMEOUT_MS = 20_000;

/** @type {Map<string, Answers>} */
const remembered = new Map();

/** Returns the answers that this window has had from a site, which may since have gone missing. @param {string} id */
export function answersOf(id) {
  const answers = remembered.get(id) ?? {};
  remembered.delete(id);
  remembered.set(id, answers);
  if (remembered.size > REMEMBERED_MAX) remembered.delete([...remembered.keys()][0]);
  return answers;
}

/**
 * Updates the site's answers, and calls `onAnswer` after each.
 * @param {Site} site
 * @param {boolean} mayAdminister whether the user may use the site's admin API
 * @param {() => void} onAnswer
 * @param {AbortSignal} closed
 */
export async function askSite(site, mayAdminister, onAnswer, closed) {
  const answers = Object.assign(answersOf(site.id), { devicesError: undefined, adminError: undefined });
  const signal = AbortSignal.any([closed, AbortSignal.timeout(TIMEOUT_MS)]);
  const read = (/** @type {string} */ path) => get(atSite(site, path), {}, signal);
  const take = (/** @type {Answers} */ news) => {
    if (closed.aborted) return;
    Object.assign(answers, news);
    onAnswer();
  };
  const cause = (/** @type {unknown} */ error) => (signal.aborted ? new Error(`the site did not answer within ${TIMEOUT_MS / 1000} s`) : error);
  // One request at a time leaves the browser's other connections to the rest of the console.
  const administer = async () => {
    take({ checks: (await read('/v1/health')).checks });
    /** @type {import('../../types.d.ts').NodeEvent[]} */
    const events = [];
    await lines(atSite(site, '/v1/events'), { layer: 'gateway', last: EVENTS_READ }, (event) => events.push(event), signal);
    take({ events });
    take({ listeners: (await read('/v1/status')).doors ?? [] });
    take({ backlogs: (await read('/v1/outbox')).backlogs });
    take({ config: new Map((await read('/v1/config')).map((/** @type {any} */ { key, value }) => [key, value])) });
  };
  await Promise.all([
    get(`/v1/sites/${site.id}/devices`, {}, signal).then((devices) => take({ devices, at_ms: nodeNow() }), (error) => take({ devicesError: cause(error) })),
    mayAdminister && administer().catch((error) => take({ adminError: cause(error), checks: undefined, backlogs: undefined })),
  ]);
}
