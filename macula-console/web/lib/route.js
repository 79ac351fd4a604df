// Hash routing: `#/sites/ID?q=kitchen` is the page `sites` with the path `['ID']` and the parameter `q`.

/** @typedef {{page: string, path: string[], params: URLSearchParams}} Route */

/** @returns {Route} */
export function here() {
  const [path, query = ''] = location.hash.replace(/^#\/?/, '').split(/\?(.*)/s);
  const [page = '', ...rest] = path.split('/').map(decode);
  const params = new URLSearchParams(query);
  // Bookmarks may name the members as a page of their own.
  if (page === 'members') params.set('show', 'connections');
  return { page: page === 'members' ? 'sites' : page, path: rest.filter(Boolean), params };
}

/** @param {string} part */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/**
 * @param {string} page
 * @param {string[]} [path]
 * @param {Record<string, string | undefined>} [params] empty values are omitted
 */
export function to(page, path = [], params = {}) {
  const pairs = Object.entries(params).filter(([, value]) => value);
  const query = new URLSearchParams(/** @type {[string, string][]} */ (pairs)).toString();
  return `#/${[page, ...path].map(encodeURIComponent).join('/')}${query && `?${query}`}`;
}

/**
 * Stores a parameter in the URL, so that it survives reloading, going back and sharing the link.
 * @param {string} name
 * @param {string} value
 */
export function note(name, value) {
  const { page, path, params } = here();
  params.delete(name);
  history.replaceState(history.state, '', to(page, path, { ...Object.fromEntries(params), [name]: value }));
}

/** Debounce delay for saving the scroll position. */
const SCROLLED_MS = 150;

/** Maximum number of frames to wait for a page to grow tall enough to restore its scroll position. */
const FRAMES_MAX = 40;

let timer = 0;

/** Saves the scroll position in the current history entry. */
export function followScrolling() {
  history.scrollRestoration = 'manual';
  addEventListener('scroll', () => {
    clearTimeout(timer);
    timer = window.setTimeout(() => history.replaceState({ y: scrollY }, ''), SCROLLED_MS);
  }, { passive: true });
}

/** Restores the saved scroll position, or scrolls to the top of a newly opened page. */
export function scrollBack() {
  clearTimeout(timer);
  const y = history.state?.y ?? 0;
  let frames = 0;
  const step = () => {
    scrollTo(0, y);
    frames += 1;
    if (Math.abs(scrollY - y) > 1 && frames < FRAMES_MAX) requestAnimationFrame(step);
  };
  step();
}
