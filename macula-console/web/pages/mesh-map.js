// The part of the sites page that shows the map.

import { command } from '../lib/commands.js';
import { draw, h } from '../lib/dom.js';
import { rows } from '../lib/live.js';
import { map } from '../lib/map.js';
import { isPlaced } from '../lib/sites.js';
import { card } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').Member} Member */

/** Renders the map, and keeps it up to date until `signal` is aborted. @param {AbortSignal} signal */
export function meshCard(signal) {
  const picture = map(signal);
  const notes = h('div', { class: 'notes' });
  /** @type {Member[]} */
  let members = [];
  /** @type {import('../types.d.ts').Access | undefined} */
  let access;
  const drawNotes = () => {
    if (members.length !== 1) return draw(notes);
    if (!access?.closed) return draw(notes, joinHint(members[0]));
    draw(notes, h('p', {}, 'This node is the only member. Another node needs a ticket to join.'));
  };
  rows('members', (all) => {
    members = [...all.values()].filter(isPlaced);
    picture.update(members);
    drawNotes();
  }, signal);
  rows('node', (all) => {
    access = all.get('node')?.access;
    drawNotes();
  }, signal);
  return card('Mesh', picture.element, notes);
}

/** Explains how to add a second node. @param {Member} member the only member */
const joinHint = ({ addrs }) => [
  h('p', {}, 'This node is the only member. To add another, run:'),
  command(`macula_ctl start --name b --join ${addrs[0]}`),
  h('p', { class: 'about' }, 'The new node appears here once it has started.'),
];
