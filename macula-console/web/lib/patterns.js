// Topics and patterns in any spelling. The conversion mirrors `macula_proto::spelling::canonical`.

const encoder = new TextEncoder();

/** @param {string} text */
const escaped = (text) =>
  text.replace(/[^\w-]/gu, (character) => [...encoder.encode(character)].map((byte) => `-_${byte.toString(16).padStart(2, '0')}`).join(''));

/** Returns the canonical segments of a valid topic or pattern. @param {string} text */
function segmentsOf(text) {
  const isMqtt = text.includes('/') || text === '+';
  return text.split(isMqtt ? '/' : '.').map((part) => {
    if (part === '#') return part;
    if (part === (isMqtt ? '+' : '*')) return '*';
    return escaped(isMqtt ? part.replaceAll('-_', '-_2d_') : part) || '-_';
  });
}

/** Returns whether a name has wildcards. @param {string} name */
export const isPattern = (name) => segmentsOf(name).some((segment) => segment === '*' || segment === '#');

/**
 * Returns whether `pattern` matches `topic`.
 * @param {string} pattern
 * @param {string} topic
 */
export function matches(pattern, topic) {
  /** @type {(pattern: string[], topic: string[]) => boolean} */
  const match = ([first, ...others], [segment, ...rest]) => {
    if (first === undefined) return segment === undefined;
    if (first === '#') return match(others, segment === undefined ? [] : [segment, ...rest]) || (segment !== undefined && match([first, ...others], rest));
    return segment !== undefined && (first === '*' || first === segment) && match(others, rest);
  };
  return match(segmentsOf(pattern), segmentsOf(topic));
}
