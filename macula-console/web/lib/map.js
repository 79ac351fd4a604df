// The map of sites, relays and this node's paths. `map/model.js` decides what it shows, and `map/layout.js`
// where.

import { draw, h, svg, visible } from './dom.js';
import { number, presence } from './format.js';
import { HEADING_HEIGHT, layout, ROW_HEIGHT, rowCentre, THREE_COLUMNS_MIN } from './map/layout.js';
import { modelOf } from './map/model.js';

/** @typedef {import('../types.d.ts').Member} Member */
/** @typedef {import('./map/model.js').Line} Line */
/** @typedef {import('./map/model.js').Row} Row */

/** Maximum number of boxes for sites, in two columns and in one. */
const SITES_MAX = { wide: 8, narrow: 5 };

/** Minimum width of a box for showing a member's path as text, in addition to its line. */
const NOTES_MIN = 170;

/** Distance of text from the edge of its box. */
const INSET = 9;

/** Font sizes in pixels, as in `style.css`. */
const FONT_SIZES = { label: 13, note: 11 };

/** Shapes of the members, centred on the origin. They differ in form as well as in colour. */
const MARKS = {
  node: 'M-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0',
  relay: 'M0-6L6 0L0 6L-6 0Z',
  suspect: 'M0-4L4.5 4H-4.5Z',
  dead: 'M-4-4L4 4M4-4L-4 4',
};

/** @type {[Line['kind'], string][]} */
const LINE_NAMES = [['direct', 'direct'], ['relayed', 'relayed'], ['tunnelled', 'tunnelled'], ['relay', 'site to its relay']];

/**
 * Creates the map. It follows the width of its container until `signal` is aborted.
 * @param {AbortSignal} signal
 */
export function map(signal) {
  const summary = h('p', { class: 'about' });
  const picture = h('div');
  const key = h('ul', { class: 'legend', 'aria-label': 'Legend' });
  /** @type {Member[]} */
  let members = [];
  let width = 0;
  let drawn = '';
  const show = () => {
    if (!width || !members.length) return;
    const model = modelOf(members, width < THREE_COLUMNS_MIN ? SITES_MAX.narrow : SITES_MAX.wide);
    // Many updates change nothing that the map shows.
    const wanted = JSON.stringify([width, model]);
    if (wanted === drawn) return;
    drawn = wanted;
    draw(summary, model.summary);
    draw(picture, pictureOf(model, width));
    draw(key, members.length > 1 && legend(model));
  };
  const observer = new ResizeObserver(([{ contentRect }]) => {
    width = Math.floor(contentRect.width);
    // Drawing changes the observed element's height, which is an error within this callback.
    requestAnimationFrame(show);
  });
  observer.observe(picture);
  signal.addEventListener('abort', () => observer.disconnect());
  return {
    element: h('div', { class: 'map' }, picture, key, summary),
    /** @param {Member[]} all */
    update(all) {
      members = all;
      show();
    },
  };
}

/**
 * @param {import('./map/model.js').Model} model
 * @param {number} width
 */
function pictureOf(model, width) {
  const { frames, lines, height } = layout(model, width);
  return svg('svg', { width, height, role: 'group', 'aria-label': 'Map of sites, relays and paths' },
    svg('g', { 'aria-hidden': 'true' }, lines.map(({ kind, from, to, d }) => line(kind, d, `${kind} ${from} ${to}`))),
    frames.map(box));
}

/**
 * Renders a line. A tunnel is a wide stroke with a narrow one in the background colour on top.
 * @param {Line['kind']} kind
 * @param {string} d
 * @param {string} [key]
 */
const line = (kind, d, key) => svg('g', { class: 'route', 'data-kind': kind, 'data-key': key },
  svg('path', { d }), kind === 'tunnelled' && svg('path', { d, class: 'bore' }));

/** @param {import('./map/layout.js').Frame} frame */
function box({ box: { key, label, description, href, size, rows }, column, x, y, width, height }) {
  const note = width >= NOTES_MIN && size > 1 ? number(size) : '';
  return svg('g', { class: 'site', 'data-key': key, 'data-column': column, transform: `translate(${x} ${y})` },
    svg('rect', { class: 'frame', width, height, rx: 8 }),
    svg('a', { class: 'heading', href, transform: `translate(0 ${HEADING_HEIGHT / 2 + 1})` },
      texts(label, note, INSET, width, true), svg('title', {}, description)),
    svg('path', { class: 'rule', d: `M0 ${HEADING_HEIGHT}H${width}` }),
    rows.map((each, index) => row(each, rowCentre(index), width)));
}

/**
 * @param {Row} row
 * @param {number} y
 * @param {number} width
 */
function row({ key, label, note, description, href, mark, isSelf }, y, width) {
  const attributes = { class: isSelf ? 'row self' : 'row', 'data-key': key, transform: `translate(0 ${y})` };
  return svg(href ? 'a' : 'g', { ...attributes, href, role: !href && 'img' },
    mark ? texts(label, width >= NOTES_MIN ? note : '', INSET + 16, width, isSelf) : texts(label, note, INSET, width),
    mark && shape(mark, INSET + 5, 0), svg('title', {}, description));
}

/**
 * Renders a label that is shortened to leave room for the note at the end of the row.
 * @param {string} label
 * @param {string} note
 * @param {number} x the start of the label
 * @param {number} width the width of the box
 * @param {boolean} [isBold]
 */
function texts(label, note, x, width, isBold = false) {
  const room = width - x - INSET - (note ? measure(note, FONT_SIZES.note) + 6 : 0);
  return [
    svg('rect', { class: 'target', x: 3, y: -ROW_HEIGHT / 2, width: width - 6, height: ROW_HEIGHT, rx: 5 }),
    svg('text', { x }, shortened(visible(label), room, isBold)),
    svg('text', { class: 'note', x: width - INSET }, note),
  ];
}

/**
 * @param {keyof typeof MARKS} mark
 * @param {number} x
 * @param {number} y
 */
const shape = (mark, x, y) => svg('path', { class: 'shape', 'data-mark': mark, d: MARKS[mark], transform: `translate(${x} ${y})` });

/** Explains the lines, and the shapes that are in use. @param {import('./map/model.js').Model} model */
function legend({ middle, sites }) {
  const used = new Set([...sites, middle].flatMap((box) => box?.rows.map(({ mark }) => mark) ?? []));
  const marks = /** @type {const} */ (['relay', 'suspect', 'dead']).filter((mark) => used.has(mark));
  const entry = (/** @type {SVGElement} */ sample, /** @type {number} */ width, /** @type {string} */ text) =>
    h('li', {}, svg('svg', { width, height: 12, 'aria-hidden': 'true' }, sample), text);
  return [
    LINE_NAMES.map(([kind, text]) => entry(line(kind, 'M0 6H28'), 28, text)),
    marks.map((mark) => entry(shape(mark, 6, 6), 12, presence(mark))),
    h('li', {}, svg('svg', { width: 12, height: 12, 'aria-hidden': 'true' }, svg('rect', { class: 'own', width: 12, height: 12, rx: 3 })), 'this node'),
  ];
}

/** @type {CanvasRenderingContext2D | undefined} */
let ruler;
let fontFamily = '';

/**
 * Returns the width of `text` without forcing a layout of the page.
 * @param {string} text
 * @param {number} size
 * @param {boolean} [isBold]
 */
function measure(text, size, isBold = false) {
  ruler ??= /** @type {CanvasRenderingContext2D} */ (h('canvas').getContext('2d'));
  fontFamily ||= getComputedStyle(document.documentElement).fontFamily;
  ruler.font = `${isBold ? 600 : 400} ${size}px ${fontFamily}`;
  return ruler.measureText(text).width;
}

/** More characters than fit into any box. */
const CHARACTERS_MAX = 60;

/**
 * Shortens `text` to fit `room`, since SVG has no `text-overflow`. The middle is left out, because generated
 * names and addresses differ at the end.
 * @param {string} text
 * @param {number} room
 * @param {boolean} isBold
 */
function shortened(text, room, isBold) {
  const characters = [...text];
  let shown = text;
  for (let kept = Math.min(characters.length - 1, CHARACTERS_MAX); kept > 1 && measure(shown, FONT_SIZES.label, isBold) > room; kept -= 1) {
    shown = [...characters.slice(0, Math.ceil(kept / 2)), '…', ...characters.slice(-Math.floor(kept / 2))].join('');
  }
  return shown;
}
