// Limits how many windows hold a stream open. Browsers allow six connections per host across all windows, and
// further requests hang silently once streams occupy them all.

/** Slots per kind of stream. Tables can fall back to polling, but line streams cannot. */
const SLOTS = { tables: 2, lines: 3 };

/**
 * Acquires a stream slot. Returns a function that releases it, or `null` if all slots are taken.
 * @param {keyof typeof SLOTS} kind
 * @returns {Promise<(() => void) | null>}
 */
export async function acquireSlot(kind) {
  // The Web Locks API is only available over HTTPS and on localhost.
  if (!navigator.locks) return () => {};
  for (let slot = 0; slot < SLOTS[kind]; slot += 1) {
    /** @type {(() => void) | null} */
    const release = await new Promise((taken) => {
      const hold = (/** @type {Lock | null} */ lock) => (lock ? new Promise((/** @type {(end?: void) => void} */ end) => taken(end)) : taken(null));
      // If the browser denies locks, let every window open its stream.
      navigator.locks.request(`${kind} ${slot}`, { ifAvailable: true }, hold).catch(() => taken(() => {}));
    });
    if (release) return release;
  }
  return null;
}
