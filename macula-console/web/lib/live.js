// Live views of the node's tables. Each tab uses one stream, which is closed while the tab is hidden.

import { ApiError, textLines } from './api.js';
import { setNodeTime } from './format.js';
import { acquireSlot } from './slots.js';

/** @typedef {(rows: Map<string, any>, state: {error?: ApiError, isPartial?: boolean}) => void} Listener */
/**
 * @typedef {object} View
 * @property {Map<string, any>} rows
 * @property {Set<Listener>} listeners
 * @property {boolean} isDue whether listeners will be notified on the next frame
 * @property {boolean} isKnown whether the node has sent any event for this view
 * @property {Set<string> | null} sent keys received so far, while a snapshot arrives in several events
 * @property {boolean} [isPartial] whether more rows of the current update follow
 * @property {ApiError} [error]
 */

/** Idle timeout of the stream. The node sends an event at least every 5 s. */
const IDLE_TIMEOUT_MS = 8_000;

/** Polling interval used when other windows of this browser hold all stream slots. */
const POLL_MS = 4_000;

/** Abort reason of a poll that has received every view. */
const POLL_DONE = 'all views received';

/** Delays between successive reconnection attempts. */
const RETRY_DELAYS_MS = [250, 1000, 2000, 4000];

/** Delay before reopening the stream, so that views added together cause only one restart. */
const DEBOUNCE_MS = 20;

/** How long a view stays open without listeners, in case the user navigates back. */
const IDLE_MS = 15_000;

/** @type {Map<string, View>} */
const views = new Map();

/** State of the connection to the node, and the time of its last event. Dispatches `change`. */
export const contact = Object.assign(new EventTarget(), {
  /** @type {'connecting' | 'live' | 'lost'} */
  state: 'connecting',
  heard: Date.now(),
  /** @type {ApiError | null} */
  error: null,
});

/** @type {AbortController | null} */
let stream = null;
let failures = 0;
let timer = 0;
let idle = 0;
let release = '';

/**
 * Calls `onChange` with all rows of a view, by key, when they first arrive and after each change, at most
 * once per frame.
 * @param {string} name as in `GET /v1/live?view=NAME`
 * @param {Listener} onChange
 * @param {AbortSignal} [signal] unsubscribes when aborted
 * @returns {() => void} a function that unsubscribes
 */
export function rows(name, onChange, signal) {
  const view = views.get(name) ?? { rows: new Map(), listeners: new Set(), isDue: false, isKnown: false, sent: null };
  const isNew = !views.has(name);
  views.set(name, view);
  view.listeners.add(onChange);
  if (isNew) restart(stream ? DEBOUNCE_MS : 0);
  else if (view.isKnown) queueMicrotask(() => view.listeners.has(onChange) && onChange(view.rows, view));
  const stop = () => {
    view.listeners.delete(onChange);
    clearTimeout(idle);
    idle = window.setTimeout(() => [...views.values()].some(({ listeners }) => !listeners.size) && restart(0), IDLE_MS);
  };
  signal?.addEventListener('abort', stop);
  return stop;
}

/** @param {number} after */
function restart(after) {
  clearTimeout(timer);
  timer = window.setTimeout(open, after);
}

async function open() {
  stream?.abort();
  stream = null;
  // Drop views that have no listeners.
  for (const [name, view] of views) if (!view.listeners.size) views.delete(name);
  if (document.hidden || !views.size) return;
  const own = (stream = new AbortController());
  const freeSlot = await acquireSlot('tables');
  if (own !== stream) return freeSlot?.();
  const names = [...views.keys()];
  const missing = new Set(names);
  let silence = 0;
  const heard = () => {
    contact.heard = Date.now();
    clearTimeout(silence);
    silence = window.setTimeout(() => own.abort('silent'), IDLE_TIMEOUT_MS);
  };
  silence = window.setTimeout(() => own.abort('silent'), IDLE_TIMEOUT_MS);
  try {
    await textLines('/v1/live', { view: names }, (line) => {
      heard();
      if (own !== stream || !line.startsWith('data: ')) return;
      const event = JSON.parse(line.slice(6));
      handleEvent(event);
      if (!event.more) missing.delete(event.view);
      if (!freeSlot && !missing.size) own.abort(POLL_DONE);
    }, own.signal);
    throw new ApiError({ code: 'closed', message: 'the node closed the connection' }, 0);
  } catch (error) {
    clearTimeout(silence);
    freeSlot?.();
    if (own !== stream) return;
    if (own.signal.reason === POLL_DONE) return restart(POLL_MS);
    // Count a timeout twice, because a hung node may still accept the next connection.
    if (own.signal.aborted) failures += 1;
    fail(error instanceof ApiError ? error : null);
  }
}

/** @param {ApiError | null} error */
function fail(error) {
  // No retry is needed: signing in reloads the page.
  if (error?.status === 401) return;
  restart(RETRY_DELAYS_MS[Math.min(failures, RETRY_DELAYS_MS.length - 1)]);
  failures += 1;
  if (contact.state !== 'lost' && (failures > 1 || contact.state === 'connecting')) setState('lost', error);
}

/**
 * @param {'connecting' | 'live' | 'lost'} state
 * @param {ApiError | null} error
 */
function setState(state, error = null) {
  if (contact.state === state) return;
  Object.assign(contact, { state, error });
  contact.dispatchEvent(new Event('change'));
}

/** @param {any} event */
function handleEvent(event) {
  failures = 0;
  if (event.event === 'hello') {
    setNodeTime(event.at_ms);
    // Reload if the node restarted with a different release of the console.
    if (release && release !== event.web) location.reload();
    release = event.web;
    return setState('live');
  }
  const view = views.get(event.view);
  if (!view) return;
  // Render a multi-part update once it is complete, but show the first rows of a new view immediately.
  if (!view.isDue && !(event.more && view.isKnown)) {
    view.isDue = true;
    requestAnimationFrame(() => notify(view));
  }
  view.isKnown = true;
  view.isPartial = Boolean(event.more);
  view.error = event.event === 'failed' ? new ApiError(event.error, 200) : undefined;
  if (event.event === 'failed') return;
  if (event.all) view.sent = new Set();
  const { sent } = view;
  if (sent) for (const key of Object.keys(event.changed)) sent.add(key);
  const isComplete = sent && !event.more;
  if (isComplete) view.sent = null;
  for (const key of isComplete ? [...view.rows.keys()].filter((key) => !sent.has(key)) : event.gone) view.rows.delete(key);
  for (const [key, row] of Object.entries(event.changed)) view.rows.set(key, row);
}

/** @param {View} view */
function notify(view) {
  view.isDue = false;
  for (const listener of view.listeners) listener(view.rows, view);
}

document.addEventListener('visibilitychange', () => restart(0));
addEventListener('online', () => restart(0));
addEventListener('pagehide', () => stream?.abort());
addEventListener('pageshow', (event) => event.persisted && restart(0));
