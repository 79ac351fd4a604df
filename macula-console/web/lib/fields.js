// The fields of a message, and the numbers that they stand for.

/** @typedef {import('../types.d.ts').Payload & {truncated?: boolean}} Message */
/** @typedef {{value: number, states?: string[]}} Measure `states` has the words for 0 and 1, if the value is one of two states */

/** Maximum number of fields taken from one message. */
export const FIELDS_MAX = 100;

/** Maximum nesting depth of those fields. */
const DEPTH_MAX = 4;

/** Field name of a message that is a single value. */
export const WHOLE = 'value';

const NUMBER = /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i;

/** The pairs of words that stand for 0 and 1, in any case. */
const STATES = [['OFF', 'ON'], ['false', 'true'], ['closed', 'open'], ['offline', 'online']];

/** @type {Map<string, Measure>} */
const STATE_MEASURES = new Map(STATES.flatMap((states) => states.map((word, value) => [word.toLowerCase(), { value, states }])));

/**
 * Returns a message's content as JSON or else as text, or `undefined` if it is binary or cut. MQTT clients rarely declare JSON as such.
 * @param {Message} message
 */
export function contentOf({ encoding, payload, truncated }) {
  if (truncated || encoding === 'base64') return undefined;
  if (encoding === 'json') return payload;
  try {
    return JSON.parse(payload);
  } catch {
    return payload;
  }
}

/**
 * Returns the first fields of some content by their paths, such as `ENERGY.Power`.
 * @template T
 * @param {any} content
 * @param {(value: any) => T | undefined} convert returns `undefined` for a field to leave out
 */
export function fieldsOf(content, convert) {
  /** @type {Map<string, T>} */
  const fields = new Map();
  /** @type {(value: any, path: string[]) => void} */
  const visit = (value, path) => {
    if (fields.size >= FIELDS_MAX) return;
    const members = value && typeof value === 'object' && path.length < DEPTH_MAX ? Object.entries(value) : [];
    for (const [key, inner] of members) visit(inner, [...path, key]);
    const converted = members.length ? undefined : convert(value);
    if (converted !== undefined) fields.set(path.join('.') || WHOLE, converted);
  };
  visit(content, []);
  return fields;
}

/** @param {unknown} value @returns {Measure | undefined} */
function measureOf(value) {
  if (typeof value === 'number') return Number.isFinite(value) ? { value } : undefined;
  if (typeof value !== 'string' && typeof value !== 'boolean') return undefined;
  const text = String(value).trim();
  return NUMBER.test(text) ? measureOf(Number(text)) : STATE_MEASURES.get(text.toLowerCase());
}

/** Returns the fields that a chart can draw: numbers, also in quotes, and states. @param {Message} message */
export const measuresOf = (message) => fieldsOf(contentOf(message), measureOf);
