// Streaming and polling that run only while the tab is visible.

import { ApiError, lines } from './api.js';
import { acquireSlot } from './slots.js';

/** Delay before reopening a stream. */
const RETRY_DELAY_MS = 2000;

/** Error shown when no stream slot is free. */
const NO_FREE_SLOT = { code: 'overloaded', message: 'three other windows of this browser are already streaming',
  hint: 'close or hide one of them, or open a different page in it, and this window will resume' };

/** Number of buffered lines at which reading pauses until the next frame. */
const FRAME_MAX = 500;

/**
 * Runs `work` each time the tab becomes visible. Its signal is aborted when the tab is hidden or `signal` is
 * aborted.
 * @param {(signal: AbortSignal) => void} work
 * @param {AbortSignal} signal
 */
export function whileVisible(work, signal) {
  let ends = new AbortController();
  const restart = () => {
    ends.abort();
    if (document.hidden || signal.aborted) return;
    ends = new AbortController();
    work(ends.signal);
  };
  document.addEventListener('visibilitychange', restart, { signal });
  signal.addEventListener('abort', () => ends.abort());
  restart();
}

/**
 * Reads a stream of JSON lines and reopens it when it ends. Lines are delivered in one batch per frame.
 * @param {string} path
 * @param {Record<string, any>} query
 * @param {{begin?: () => void, take: (documents: any[]) => void, fail: (error: unknown) => void}} reader `begin` is called before the first
 *   lines of each stream, `fail` when a stream ends
 * @param {AbortSignal} signal
 */
export function follow(path, query, { begin, take, fail }, signal) {
  whileVisible(async (seen) => {
    while (!seen.aborted) {
      /** @type {any[]} */
      let waiting = [];
      let isNew = true;
      /** @type {Promise<void> | undefined} */
      let drawn;
      const flush = () => {
        const documents = waiting;
        waiting = [];
        if (seen.aborted) return;
        if (isNew) begin?.();
        isNew = false;
        take(documents);
      };
      const onLine = (/** @type {any} */ document) => {
        if (!waiting.length) drawn = new Promise((done) => requestAnimationFrame(() => done(flush())));
        return waiting.push(document) >= FRAME_MAX ? drawn : undefined;
      };
      const freeSlot = await acquireSlot('lines');
      try {
        if (!freeSlot) throw new ApiError(NO_FREE_SLOT, 0);
        await lines(path, query, onLine, seen);
        throw new ApiError({ code: 'closed', message: 'the node closed the stream' }, 0);
      } catch (error) {
        if (seen.aborted) return;
        fail(error);
      } finally {
        freeSlot?.();
      }
      await new Promise((end) => setTimeout(end, RETRY_DELAY_MS));
    }
  }, signal);
}

/**
 * Calls `read` periodically while the tab is visible.
 * @template T
 * @param {number} ms delay between reads
 * @param {(signal: AbortSignal) => Promise<T>} read
 * @param {{take: (answer: T) => void, fail: (error: unknown) => void}} reader
 * @param {AbortSignal} signal
 */
export function poll(ms, read, { take, fail }, signal) {
  whileVisible(async (seen) => {
    while (!seen.aborted) {
      try {
        const answer = await read(seen);
        if (!seen.aborted) take(answer);
      } catch (error) {
        if (!seen.aborted) fail(error);
      }
      await new Promise((end) => setTimeout(end, ms));
    }
  }, signal);
}
