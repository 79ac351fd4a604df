// Sorting. Avoids `Intl.Collator`, which takes longer to load than the page.

/** Returns a key for natural sort order: `node-9` before `node-10`. @param {string} text */
export const sortable = (text) => text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(12, '0'));

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => string | number} by
 * @param {'ascending' | 'descending'} [order]
 * @returns {T[]}
 */
export function sorted(items, by, order = 'ascending') {
  const sign = order === 'ascending' ? 1 : -1;
  const keys = items.map(by);
  const indices = keys.map((_, at) => at).sort((a, b) => (keys[a] < keys[b] ? -sign : keys[a] > keys[b] ? sign : 0));
  return indices.map((at) => items[at]);
}
