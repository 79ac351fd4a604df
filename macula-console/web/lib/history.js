// Reads the messages that logs have captured. They are on the servers, so a site need not be online.

import { get } from './api.js';
import { levelsOf, matches, overlaps } from './patterns.js';

/** @typedef {import('../types.d.ts').CapturedReading} Reading */
/** @typedef {{name: string, realm?: string, pattern: string, since?: string, until?: string}} Query */

/** A capture's durable subscription has this prefix before the name of its log. */
const CAPTURE_PREFIX = '_capture.';

/** Returns whether a name belongs to the sites' reports about themselves. @param {string} name */
export const isReport = (name) => name.includes('fleet') && levelsOf(name).includes('$fleet');

/** Formats a time for a query. @param {number} ms */
export const queryTime = (ms) => new Date(Math.max(0, ms)).toISOString();

/**
 * Returns the logs that capture topics of a pattern. Those that capture all of them come first.
 * @param {string} pattern
 * @param {string | undefined} realm
 * @param {AbortSignal} signal
 */
export async function findLogs(pattern, realm, signal) {
  // Listing the logs would found a Raft group, and wait for it while the site is offline.
  /** @type {{name: string, realm: string, patterns: string[]}[]} */
  const backlogs = await get('/v1/durable', { all: 'true' }, signal);
  const isRelevant = (/** @type {string} */ captured) => overlaps(captured, pattern) && (isReport(pattern) || !isReport(captured));
  const captures = backlogs.filter(({ name, patterns }) => name.startsWith(CAPTURE_PREFIX) && patterns.some(isRelevant));
  if (!captures.length) return [];
  const wanted = realm ?? (await get('/v1/status', {}, signal)).realms[0];
  const covering = captures.filter(({ patterns }) => patterns.some((captured) => matches(captured, pattern)));
  return [...new Set([...covering, ...captures].filter((capture) => capture.realm === wanted).map(({ name }) => name.slice(CAPTURE_PREFIX.length)))];
}

/**
 * Passes each page of a query to `take` until that returns false. Returns whether all pages were read.
 * @param {Query} query
 * @param {(readings: Reading[]) => boolean} take
 * @param {AbortSignal} signal
 */
export async function readPages(query, take, signal) {
  const wantsReports = isReport(query.pattern);
  let next = 0;
  let end = Infinity;
  while (next < end) {
    const page = await get('/v1/logs/history', { ...query, from: next }, signal);
    if (next > 0 && page.first > next) throw new Error('the log’s retention deleted messages while they were being read: try again, or choose a later start');
    next = page.next;
    end = Math.min(end, page.end);
    /** @type {Reading[]} */
    const readings = page.entries.map((/** @type {any} */ { message, at_ms, ...entry }) => (
      { ...entry, topic: message.topic, publisher: message.publisher, at_ms: message.published_ms ?? at_ms, isUncertain: Boolean(message.time_uncertain) }));
    if (!take(readings.filter(({ topic }) => wantsReports || !isReport(topic)))) break;
  }
  return next >= end;
}

/**
 * Returns how far back a log reaches, or `undefined` if the node cannot tell, as with an older release.
 * @param {string} name
 * @param {string | undefined} realm
 * @param {AbortSignal} signal
 * @returns {Promise<import('../types.d.ts').LogUsage | undefined>}
 */
export const usageOf = (name, realm, signal) => get('/v1/logs/usage', { name, realm }, signal).catch(() => undefined);
