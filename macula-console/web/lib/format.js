// Formatting of numbers, times and payloads.

import { h } from './dom.js';

/** @typedef {import('../types.d.ts').Payload} Payload */

const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];

/**
 * Formats a number as `12,345.6`. Avoids `Intl`, which takes longer to load than the page.
 * @param {number} value
 */
export function number(value) {
  const [whole, part] = String(Math.round(value * 10) / 10).split('.');
  const grouped = whole.replace(/\B(?=(\d{3})+$)/g, ',');
  return part ? `${grouped}.${part}` : grouped;
}

/** Formats a number as `12.3K`. @param {number} value */
export function compact(value) {
  const power = Math.abs(value) < 10_000 ? 0 : Math.min(Math.floor(Math.log10(Math.abs(value)) / 3), 4);
  return number(value / 1000 ** power) + ['', 'K', 'M', 'G', 'T'][power];
}

/**
 * Formats a count with its noun: `1 member`, `5 members`.
 * @param {number} value
 * @param {string} one
 * @param {string} [many]
 */
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** Formats a size as `1.5 MiB`. @param {number} value */
export function bytes(value) {
  const power = value < 1024 ? 0 : Math.min(Math.floor(Math.log2(value) / 10), 5);
  return `${number(value / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power]}`;
}

/**
 * Formats a duration with at most two units: `350 µs`, `12 ms`, `3.2 s`, `5 min`, `3 h 12 min`, `4 d 3 h`.
 * @param {number} ms
 */
export function duration(ms) {
  if (ms < 1) return `${number(ms * 1000)} µs`;
  if (ms < 1000) return `${number(ms < 10 ? ms : Math.round(ms))} ms`;
  if (ms < 60_000) return `${number(ms < 10_000 ? ms / 1000 : Math.floor(ms / 1000))} s`;
  const minutes = Math.floor(ms / 60_000);
  if (minutes < 60) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  const [large, small] = hours < 24 ? [`${hours} h`, minutes % 60 && `${minutes % 60} min`] : [`${Math.floor(hours / 24)} d`, hours % 24 && `${hours % 24} h`];
  return small ? `${large} ${small}` : large;
}

/** @param {number} value */
const two = (value) => String(value).padStart(2, '0');

/** Formats a time's date as `2026-12-21`. @param {number} ms */
export const day = (ms) => whole(new Date(ms)).split(' ')[0];

/** Formats a date as `2026-12-21 13:45:07`. @param {Date} date */
const whole = (date) => `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${clock(date)}`;

/** @param {Date} date */
const clock = (date) => `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;

/**
 * Renders the time of day, and also the date unless it is today.
 * @param {number} ms milliseconds since the Unix epoch
 */
export function time(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  const text = isToday ? clock(date) : `${MONTHS[date.getMonth()]} ${date.getDate()}, ${clock(date).slice(0, 5)}`;
  return h('time', { datetime: date.toISOString(), title: whole(date) }, text);
}

/** Offset of the node's clock from the browser's, in milliseconds. Either clock may be wrong. */
let ahead = 0;

/** @param {number} ms the node's current time */
export function setNodeTime(ms) {
  ahead = ms - Date.now();
}

/** Returns the time by the node's clock. */
export const nodeNow = () => Date.now() + ahead;

/** @param {number} ms @param {string} [suffix] */
const since = (ms, suffix = '') => {
  const passed = Math.max(0, nodeNow() - ms);
  if (passed < 1000) return suffix ? `a moment${suffix}` : 'now';
  return duration(passed < 60_000 ? Math.floor(passed / 1000) * 1000 : passed) + suffix;
};

/**
 * Renders the time elapsed since `ms` and updates it every second.
 * @param {number} ms milliseconds since the Unix epoch, by the node's clock
 * @param {string} [suffix] such as ` ago`
 */
export const ago = (ms, suffix) =>
  h('time', { datetime: new Date(ms).toISOString(), title: whole(new Date(ms)), 'data-ago': ms, 'data-suffix': suffix }, since(ms, suffix));

/** @param {number} ms */
const left = (ms) => {
  const rest = ms - Date.now() - ahead;
  const unit = [86_400_000, 3_600_000, 60_000, 1000].find((unit) => rest >= unit);
  return unit ? `${duration(rest - (rest % unit))} left` : 'expired';
};

/**
 * Renders the time left until an expiry, in its largest unit, and updates it every second.
 * @param {number} ms milliseconds since the Unix epoch, by the node's clock
 */
export const remaining = (ms) =>
  h('time', { datetime: new Date(ms).toISOString(), title: whole(new Date(ms)), 'data-until': ms }, left(ms));

window.setInterval(() => {
  if (document.hidden) return;
  for (const element of document.querySelectorAll('time[data-ago], time[data-until]')) {
    const { ago, until, suffix } = /** @type {HTMLElement} */ (element).dataset;
    const text = until ? left(Number(until)) : since(Number(ago), suffix);
    if (element.textContent !== text) element.textContent = text;
  }
}, 1000);

/**
 * Shortens a node id to a prefix that tells nodes apart and that `macula_ctl` accepts.
 * @param {string} whole
 */
export const id = (whole) => whole.slice(0, 10);

/** Maximum number of characters displayed for a payload, until the user asks for all of them. */
export const PAYLOAD_MAX = 100_000;

/**
 * Formats a payload as text.
 * @param {Payload} payload
 * @param {boolean} [onOneLine]
 * @param {number} [lengthMax]
 */
export function payload({ encoding, payload: value, text, bytes: size }, onOneLine = false, lengthMax = PAYLOAD_MAX) {
  const cut = (/** @type {string} */ all) => (all.length > lengthMax ? `${all.slice(0, lengthMax)}… (${number(all.length)} characters)` : all);
  if (encoding === 'base64') return `${bytes(size ?? base64Bytes(value))}, base64: ${cut(value)}`;
  if (encoding === 'text') return cut(value);
  // `text` holds the original JSON if it contains numbers that JavaScript would round.
  if (text !== undefined && text !== null) return cut(text);
  return cut(JSON.stringify(value, null, onOneLine ? undefined : 2));
}

/** @param {string} text */
const base64Bytes = (text) => Math.floor((text.replace(/=+$/, '').length * 3) / 4);

/** Returns the word for a member's state that the list of sites uses too. @param {string} state */
export const presence = (state) => (state === 'dead' ? 'missing' : state);
