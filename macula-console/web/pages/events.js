// Events page: the node's event log, newest first.

import { draw, h } from '../lib/dom.js';
import { ago, count, time } from '../lib/format.js';
import { rows } from '../lib/live.js';
import { note } from '../lib/route.js';
import { eventSentence, fieldValue } from '../lib/sentences.js';
import { table } from '../lib/table.js';
import { badge, button, card, facts } from '../lib/ui.js';

/** @typedef {import('../types.d.ts').NodeEvent} NodeEvent */

/** Levels in increasing severity. Selecting one also shows all higher levels. */
const LEVELS = ['debug', 'info', 'warn', 'error'];
const CHOICES = ['All', 'Info', 'Warnings', 'Errors'];

/** Scroll offset beyond which new events are held back, so that rows do not move while being read. */
const READING_PX = 200;

/** @type {import('../types.d.ts').Page} */
export default {
  name: 'events',
  title: 'Events',
  open(root, { params, signal }) {
    let level = LEVELS.indexOf(params.get('level') ?? 'info');
    /** @type {NodeEvent[]} */
    let all = [];
    let shown = 0;
    const [levels, waiting, detail] = [h('div', { class: 'summary' }), h('div', { class: 'waiting', 'aria-live': 'polite' }), h('div')];
    const events = table({
      label: 'Events',
      key: (/** @type {NodeEvent} */ event) => String(event.number),
      open: (event) => draw(detail, drawDetail(event, () => draw(detail))),
      filter: 'Filter events',
      sort: [0, 'descending'],
      tools: levels,
      columns: [
        { title: 'Time', width: '7.5rem', by: ({ number }) => number, show: ({ at_ms }) => time(at_ms) },
        { title: 'Level', width: '5rem', wide: true, by: ({ level }) => LEVELS.indexOf(level), show: (event) => (isTrouble(event) ? badge(event.level) : h('small', {}, event.level)) },
        { title: 'Layer', width: '8.5rem', wide: true, show: ({ layer }) => layer },
        { title: 'Event', by: searched, show: (event) => [isTrouble(event) && h('span', { class: 'small' }, badge(event.level), ' '), eventSentence(event)] },
      ],
      empty: 'No events yet.',
    });
    root.append(detail, events.element, waiting);
    const show = () => {
      shown = all.at(-1)?.number ?? 0;
      events.update(all.filter((event) => LEVELS.indexOf(event.level) >= level));
      draw(waiting);
    };
    const drawLevels = () => draw(levels, LEVELS.map((name, at) => h('button', { type: 'button', class: 'chip', 'aria-pressed': String(at === level), onclick: () => {
      level = at;
      note('level', name);
      drawLevels();
      show();
    } }, CHOICES[at])));
    drawLevels();
    rows('events', (known) => {
      all = [...known.values()].sort((a, b) => a.number - b.number);
      if (scrollY < READING_PX) return show();
      const more = all.filter(({ number, level: of }) => number > shown && LEVELS.indexOf(of) >= level).length;
      draw(waiting, more > 0 && button(`Show ${count(more, 'new event')}`, () => {
        show();
        scrollTo(0, 0);
      }, { class: 'main' }));
    }, signal);
  },
};

/** @param {NodeEvent} event */
const isTrouble = ({ level }) => level === 'warn' || level === 'error';

/** Returns the last notable events, with only the latest of each repeated one. @param {NodeEvent[]} events @param {number} max */
export function notable(events, max) {
  const keyOf = (/** @type {NodeEvent} */ { event, fields }) => JSON.stringify([event, { ...fields, from: fields.from?.replace(/:\d+$/, ''), left_out: '' }]);
  return [...new Map(events.filter(isNotable).map((event) => [keyOf(event), event])).values()].sort((a, b) => a.number - b.number).slice(-max);
}

/** Returns the text that the filter searches. @param {NodeEvent} event */
const searched = (event) => [h('span', {}, eventSentence(event)).textContent, event.text, event.event, ...Object.values(event.fields)].join(' ');

/** Returns whether an event says something about the fleet, and not only about the node's internals. @param {NodeEvent} event */
export const isNotable = (event) =>
  isTrouble(event) || event.event === 'member_joined' || (event.level === 'info' && !['transport', 'coordination'].includes(event.layer));

/** Renders a compact list of events, newest first. @param {NodeEvent[]} events */
export const latest = (events) => h('ol', { class: 'latest' }, [...events].sort((a, b) => b.number - a.number).map((event) =>
  h('li', { 'data-key': event.number }, h('small', {}, ago(event.at_ms)), h('span', {}, eventSentence(event)))));

/**
 * @param {NodeEvent} event
 * @param {() => void} close
 */
const drawDetail = (event, close) => card(h('span', { class: 'wrap' }, eventSentence(event)), facts([
  ['Time', time(event.at_ms)], ['Level', badge(event.level)], ['Layer', event.layer], ['Name', h('code', {}, event.event)],
  ...Object.keys(event.fields).map((name) => /** @type {[string, any]} */ ([name, h('span', { class: 'wrap' }, fieldValue(event, name))])),
]), h('p', {}, button('Close', close)));
