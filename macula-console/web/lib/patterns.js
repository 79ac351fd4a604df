// Topics and patterns in any spelling. The conversion mirrors `macula_proto::spelling::canonical`.

const encoder = new TextEncoder();

/** @param {string} text */
const escaped = (text) =>
  text.replace(/[^\w-]/gu, (character) => [...encoder.encode(character)].map((byte) => `-_${byte.toString(16).padStart(2, '0')}`).join(''));

/** Returns the canonical segments of a valid topic or pattern. @param {string} text */
export function segmentsOf(text) {
  const isMqtt = text.includes('/') || text === '+';
  return text.split(isMqtt ? '/' : '.').map((part) => {
    if (part === '#') return part;
    if (part === (isMqtt ? '+' : '*')) return '*';
    return escaped(isMqtt ? part.replaceAll('-_', '-_2d_') : part) || '-_';
  });
}

/** Returns the MQTT level of a canonical segment, or the segment if its escapes are not text. @param {string} segment */
function levelOf(segment) {
  if (segment === '*') return '+';
  try {
    return segment === '-_' ? '' : decodeURIComponent(segment.replaceAll('-_', '%'));
  } catch {
    return segment;
  }
}

/** Returns the MQTT levels of a topic or pattern. @param {string} name */
export const levelsOf = (name) => segmentsOf(name).map(levelOf);

/** Returns whether two patterns may match the same topic. It compares them up to the first `#`. @param {string} one @param {string} other */
export function overlaps(one, other) {
  if (!isPattern(other)) return matches(one, other);
  const left = segmentsOf(one);
  const right = segmentsOf(other);
  for (let at = 0; at < Math.max(left.length, right.length); at += 1) {
    const pair = [left.at(at), right.at(at)];
    if (pair.includes('#')) return true;
    if (pair.includes(undefined) || (pair[0] !== pair[1] && !pair.includes('*'))) return false;
  }
  return true;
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
