// Small components shared by all pages.

import { ApiError } from './api.js';
import { draw, h } from './dom.js';
import { icon } from './icons.js';

/** @typedef {import('./dom.js').Child} Child */

/** Badge colour of each state. Unlisted states are neutral. */
const TONES = new Map(Object.entries({
  alive: 'ok', ok: 'ok', healthy: 'ok', running: 'ok', leader: 'ok', arrived: 'ok', joined: 'ok',
  suspect: 'warning', warning: 'warning', degraded: 'warning', restarting: 'warning', alone: 'warning', partly: 'warning', warn: 'warning',
  missing: 'failed', failed: 'failed', failure: 'failed', unhealthy: 'failed', revoked: 'failed', lost: 'failed', error: 'failed',
}));

/**
 * Renders a coloured badge for a state, such as that of a member, health check or task.
 * @param {string} state
 * @param {Child} [text] defaults to the state
 */
export const badge = (state, text = state) => h('span', { class: 'badge', 'data-tone': TONES.get(state) ?? 'none' }, text);

/**
 * Splits a node's health into `healthy`, `degraded` or `unhealthy`, and the reason.
 * @param {{health: string}} status
 */
export function healthOf({ health }) {
  const [state, ...why] = health.split(': ');
  return [state, why.join(': ')];
}

/**
 * Renders a section with a heading.
 * @param {Child} title
 * @param {...Child} children
 */
export const card = (title, ...children) => h('section', { class: 'card' }, h('h2', {}, title), ...children);

/**
 * Renders a description list.
 * @param {[Child, Child][]} facts pairs of label and value; empty values are omitted
 */
export const facts = (facts) =>
  h('dl', { class: 'facts' }, facts.filter(([, value]) => value !== undefined && value !== null && value !== '' && value !== false)
    .map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));

/**
 * Renders an empty state with optional hints.
 * @param {Child} text
 * @param {...Child} more
 */
export const empty = (text, ...more) => h('div', { class: 'empty' }, h('p', {}, text), ...more.map((part) => h('p', {}, part)));

/**
 * Renders text from the node, formatting spans in backticks as code.
 * @param {string} text
 */
export const prose = (text) => text.split('`').map((part, at) => (at % 2 ? h('code', {}, part) : part));

/**
 * Renders an error and its hint.
 * @param {unknown} error
 */
export function failure(error) {
  const { message, hint } = error instanceof ApiError ? error : { message: error instanceof Error ? error.message : String(error), hint: undefined };
  return h('div', { class: 'failure', role: 'alert' }, icon('warning'), h('div', {}, h('p', {}, prose(sentence(message))), hint && h('p', { class: 'hint' }, prose(sentence(hint)))));
}

/** Capitalizes a message from the node, and ends it with a full stop. @param {string} text */
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? '' : '.');

/**
 * @param {Child} text
 * @param {(event: MouseEvent) => void} onclick
 * @param {import('./dom.js').Attributes} [attributes]
 */
export const button = (text, onclick, attributes = {}) => h('button', { type: 'button', onclick, ...attributes }, text);

/**
 * Renders a button that copies `text` to the clipboard.
 * @param {string} text
 * @param {string} [what] completes the label, as in "Copy the id"
 */
export const copy = (text, what = 'this') =>
  button(icon('copy'), () => copyText(text), { class: 'plain', title: `Copy ${what}`, 'aria-label': `Copy ${what}` });

/** @param {string} text */
async function copyText(text) {
  try {
    await navigator.clipboard.writeText(text);
    toast('Copied');
  } catch {
    toast('The browser denied access to the clipboard');
  }
}

/**
 * Renders a labelled form field.
 * @param {Child} label
 * @param {HTMLElement} input
 * @param {Child} [hint]
 */
export const field = (label, input, hint) => h('label', { class: 'field' }, h('span', {}, label), input, hint && h('small', {}, hint));

const toasts = h('div', { class: 'toasts', role: 'status' });

/**
 * Shows a brief notification.
 * @param {string} text
 */
export function toast(text) {
  // A modal dialog covers the rest of the page, and hides it from screen readers.
  const dialog = document.querySelector('dialog[open]');
  dialog?.addEventListener('close', () => document.body.append(toasts), { once: true });
  const parent = dialog ?? document.body;
  if (toasts.parentNode !== parent) parent.append(toasts);
  draw(toasts, h('p', {}, text));
  clearTimeout(fading);
  fading = window.setTimeout(() => draw(toasts), 2500);
}

let fading = 0;
