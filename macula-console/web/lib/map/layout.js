// Positions the boxes of the map and routes its lines. All sizes are in CSS pixels.
//
// Boxes stand in columns, and lines run only in the gaps between them, so that no line crosses a label.

/** @typedef {import('./model.js').Box} Box */
/** @typedef {import('./model.js').Model} Model */
/** @typedef {'left' | 'middle' | 'right'} Column */
/** @typedef {{box: Box, column: Column, x: number, y: number, width: number, height: number}} Frame */
/** @typedef {{frame: Frame, y: number}} Anchor the height at which lines meet a row or a heading */

export const HEADING_HEIGHT = 28;
export const ROW_HEIGHT = 24;

/** Minimum width of the map for sites on both sides of the public nodes. */
export const THREE_COLUMNS_MIN = 660;

const BOX_WIDTH_MAX = 220;
const BOX_PADDING = 4;
const BOX_SPACING = 14;
const GAP_MAX = 200;

/** Widths relative to a site's box when space is short. Sites have the longest labels. */
const SHARES = { gap: 0.45, narrowMiddle: 0.7 };

/** Room above the public nodes for lines between the left and right columns. */
const CHANNEL = 16;

/** Maximum distance from its column of a line that returns to the same column. */
const LOOP_MAX = 56;

/** Vertical offset of each kind of line, so that different paths to one row do not hide each other. */
const OFFSETS = { relay: 0, direct: 0, relayed: 5, tunnelled: -6 };

/** @param {Box} box */
const heightOf = ({ rows }) => HEADING_HEIGHT + rows.length * ROW_HEIGHT + 2 * BOX_PADDING;

/** @param {Box[]} boxes */
const stackHeight = (boxes) => boxes.reduce((sum, box) => sum + heightOf(box) + BOX_SPACING, -BOX_SPACING);

/** Returns the vertical centre of a row, relative to its box. @param {number} index */
export const rowCentre = (index) => HEADING_HEIGHT + BOX_PADDING + (index + 0.5) * ROW_HEIGHT;

/**
 * @param {Model} model
 * @param {number} width
 */
export function layout(model, width) {
  const columns = columnsOf(model, width);
  const gaps = columns.length - 1;
  const widths = widthsOf(columns.map(([column]) => column), width);
  const filled = widths.reduce((sum, each) => sum + each);
  const gap = gaps ? Math.floor(Math.min(GAP_MAX, (width - filled) / gaps)) : 2 * LOOP_MAX;
  const used = filled + (gaps ? gaps * gap : LOOP_MAX);
  const heights = columns.map(([column, boxes]) => stackHeight(boxes) + (column === 'middle' && gaps === 2 ? 2 * CHANNEL : 0));
  const height = Math.max(...heights);
  const frames = columns.flatMap(([column, boxes], index) => {
    const x = Math.floor((width - used) / 2) + widths.slice(0, index).reduce((sum, each) => sum + each + gap, 0);
    let bottom = Math.floor((height - stackHeight(boxes)) / 2) - BOX_SPACING;
    return boxes.map((box) => {
      const y = bottom + BOX_SPACING;
      bottom = y + heightOf(box);
      return { box, column, x, y, width: widths[index], height: heightOf(box) };
    });
  });
  const anchors = anchorsOf(frames);
  const middle = frames.find(({ column }) => column === 'middle');
  const lines = model.lines.map((line) => {
    const [from, to] = [line.from, line.to].map((key) => /** @type {Anchor} */ (anchors.get(key)));
    const shifted = (/** @type {Anchor} */ { frame, y }) => ({ frame, y: y + OFFSETS[line.kind] });
    return { ...line, d: route(shifted(from), shifted(to), gap, middle) };
  });
  return { frames, lines, height };
}

/**
 * Returns the columns that have boxes. Sites alternate between the sides, unless there is only room for one.
 * @param {Model} model
 * @param {number} width
 * @returns {[Column, Box[]][]}
 */
function columnsOf({ middle, sites }, width) {
  const isLeft = (/** @type {number} */ index) => index % 2 === 0 && (!middle || (width >= THREE_COLUMNS_MIN && sites.length > 1));
  /** @type {[Column, Box[]][]} */
  const columns = [
    ['left', sites.filter((_, index) => isLeft(index))],
    ['middle', middle ? [middle] : []],
    ['right', sites.filter((_, index) => !isLeft(index))],
  ];
  return columns.filter(([, boxes]) => boxes.length);
}

/**
 * Returns the width of each column's boxes.
 * @param {Column[]} columns
 * @param {number} width
 */
function widthsOf(columns, width) {
  if (columns.length === 1) return [Math.min(BOX_WIDTH_MAX, width - LOOP_MAX)];
  const shares = columns.map((column) => (column === 'middle' && width < THREE_COLUMNS_MIN ? SHARES.narrowMiddle : 1));
  const total = shares.reduce((sum, share) => sum + share + SHARES.gap, -SHARES.gap);
  return shares.map((share) => Math.floor(Math.min(BOX_WIDTH_MAX, (width * share) / total)));
}

/** Returns the anchors of all boxes and rows by key. @param {Frame[]} frames */
function anchorsOf(frames) {
  /** @type {Map<string, Anchor>} */
  const anchors = new Map();
  for (const frame of frames) {
    anchors.set(frame.box.key, { frame, y: frame.y + HEADING_HEIGHT / 2 });
    frame.box.rows.forEach(({ key }, index) => anchors.set(key, { frame, y: frame.y + rowCentre(index) }));
  }
  return anchors;
}

/**
 * Returns the SVG path between two anchors.
 * @param {Anchor} from
 * @param {Anchor} to
 * @param {number} gap the distance between two columns
 * @param {Frame} [middle]
 */
function route(from, to, gap, middle) {
  const edge = (/** @type {Frame} */ { x, width }, /** @type {boolean} */ isRight) => (isRight ? x + width : x);
  if (from.frame.column === to.frame.column) {
    const isRight = from.frame.column !== 'right';
    const x = edge(from.frame, isRight);
    const reach = Math.round(Math.min(LOOP_MAX, gap * 0.6, 12 + Math.abs(to.y - from.y) / 4));
    const turn = isRight ? x + reach : x - reach;
    return `M${x} ${from.y}C${turn} ${from.y} ${turn} ${to.y} ${x} ${to.y}`;
  }
  const isRightward = from.frame.x < to.frame.x;
  const start = edge(from.frame, isRightward);
  const end = edge(to.frame, !isRightward);
  if (!middle || from.frame === middle || to.frame === middle) return `M${start} ${from.y}${curve(start, from.y, end, to.y)}`;
  const above = middle.y - CHANNEL + 4;
  const near = edge(middle, !isRightward);
  const far = edge(middle, isRightward);
  return `M${start} ${from.y}${curve(start, from.y, near, above)}H${far}${curve(far, above, end, to.y)}`;
}

/**
 * Returns a curve that is horizontal at both ends.
 * @param {number} fromX
 * @param {number} fromY
 * @param {number} toX
 * @param {number} toY
 */
function curve(fromX, fromY, toX, toY) {
  const half = (fromX + toX) / 2;
  return `C${half} ${fromY} ${half} ${toY} ${toX} ${toY}`;
}
