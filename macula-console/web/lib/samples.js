// Recent values that the topic tree has seen, with which a topic's history starts.

/** @typedef {import('../types.d.ts').TopicInUse} TopicInUse */

/** Maximum number of samples of one topic. */
const PER_TOPIC_MAX = 120;

/** Maximum number of samples of all topics together. */
const TOTAL_MAX = 40_000;

/** @type {Map<string, TopicInUse[]>} */
let samples = new Map();
/** @type {string | undefined} */
let sampledRealm;

/**
 * Records the topics that have received a message, and forgets those that are no longer listed.
 * @param {TopicInUse[]} rows
 * @param {string | undefined} realm
 */
export function recordSamples(rows, realm) {
  const before = realm === sampledRealm ? samples : new Map();
  const active = rows.filter(({ messages }) => messages > 0);
  const limit = Math.min(PER_TOPIC_MAX, Math.ceil(TOTAL_MAX / active.length));
  samples = new Map();
  sampledRealm = realm;
  for (const row of active) {
    /** @type {TopicInUse[]} */
    const known = before.get(row.topic) ?? [];
    if (known.at(-1)?.at_ms !== row.at_ms) known.push(row);
    if (known.length > limit) known.splice(0, known.length - limit);
    samples.set(row.topic, known);
  }
}

/**
 * Returns the samples of a topic, oldest first.
 * @param {string} topic
 * @param {string | undefined} realm
 * @returns {import('../types.d.ts').Preview[]}
 */
export const samplesOf = (topic, realm) =>
  ((realm === sampledRealm && samples.get(topic)) || []).map((row) => ({ ...row, live: true, retained: row.retained_ms === row.at_ms }));
