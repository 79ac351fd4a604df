// The spelling in which the console shows topics and procedures: with slashes as in MQTT, or with dots.

import { levelsOf, segmentsOf } from './patterns.js';

const STORAGE_KEY = 'macula.spelling';

export const spelling = { hasSlashes: true };

try {
  spelling.hasSlashes = localStorage.getItem(STORAGE_KEY) !== 'dots';
} catch {
  // Storage is unavailable, so the default applies.
}

/** Switches to the other spelling, and reopens the page. */
export function toggleSpelling() {
  spelling.hasSlashes = !spelling.hasSlashes;
  try {
    localStorage.setItem(STORAGE_KEY, spelling.hasSlashes ? 'slashes' : 'dots');
  } catch {
    // The choice lasts only until the page is closed.
  }
  dispatchEvent(new Event('hashchange'));
}

/** Returns a name with slashes, unless that would denote another name, as for the single level `v1.0`. @param {string} name */
export function withSlashes(name) {
  const text = levelsOf(name).join('/');
  return String(segmentsOf(text)) === String(segmentsOf(name)) ? text : name;
}

/** Returns a topic, pattern or procedure from the node in the user's spelling. @param {string} name */
export const spelled = (name) => (spelling.hasSlashes ? withSlashes(name) : name);
