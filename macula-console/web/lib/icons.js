// Line icons on a 16 × 16 grid.

import { svg } from './dom.js';

/** @type {Record<string, string>} */
const PATHS = {
  overview: 'M2.5 2.5h4.5v5h-4.5zM9 2.5h4.5v3h-4.5zM9 7.5h4.5v6h-4.5zM2.5 9.5h4.5v4h-4.5z',
  members: 'M8 3.6a1.6 1.6 0 1 0 .01 0M3.6 10.6a1.6 1.6 0 1 0 .01 0M12.4 10.6a1.6 1.6 0 1 0 .01 0M7.2 6.6 4.5 10.7M8.8 6.6l2.7 4.1M5.3 12.2h5.4',
  sites: 'M2 7.8 8 2.5l6 5.3M3.8 6.5v7h8.4v-7M6.7 13.5V10h2.6v3.5',
  directory: 'M8 2a6 6 0 1 0 .01 0M8 5a3 3 0 1 0 .01 0M8 7.9v.2',
  topics: 'M3 6.2h10M3 9.8h10M6.6 2.8 5.4 13.2M10.6 2.8 9.4 13.2',
  clients: 'M2.5 3h8v6h-8zM4.5 11.5h4M6.5 9v2.5M12 6.5h2v7h-3.5v-4',
  users: 'M8 2.5a2.6 2.6 0 1 0 .01 0M2.8 13.5c.4-2.6 2.4-3.8 5.2-3.8s4.8 1.2 5.2 3.8',
  procedures: 'M5.5 3 2 8l3.5 5M10.5 3 14 8l-3.5 5M9 4.5l-2 7',
  plugins: 'M6 2v3M10 2v3M4 5h8v2.5a4 4 0 0 1-8 0zM8 11.5V14',
  trace: 'M3.5 2.5a1.5 1.5 0 1 0 .01 0M12.5 10.5a1.5 1.5 0 1 0 .01 0M5 4h4.5a2 2 0 0 1 0 4h-4a2 2 0 0 0 0 4H11',
  coordination: 'M4.5 7V5a3.5 3.5 0 0 1 7 0v2M3 7h10v6.5H3zM8 9.5v1.5',
  state: 'M3 4c0-2 10-2 10 0s-10 2-10 0M3 4v8c0 2 10 2 10 0V4M3 8c0 2 10 2 10 0',
  access: 'M8 1.8 13.2 4v4c0 3.2-2.2 5.2-5.2 6.3C5 13.2 2.8 11.2 2.8 8V4zM5.8 8l1.7 1.7 3-3.2',
  metrics: 'M2.5 2.5v11h11M5 10.5l2.7-3.5 2.2 1.8L13.2 4.5',
  events: 'M5.5 4h8M5.5 8h8M5.5 12h8M2.5 4h.01M2.5 8h.01M2.5 12h.01',
  history: 'M8 2a6 6 0 1 0 .01 0M8 4.8V8l2.3 1.5',
  ok: 'M8 2a6 6 0 1 0 .01 0M5.4 8.2l1.8 1.8 3.4-3.7',
  none: 'M8 2a6 6 0 1 0 .01 0M8 7.5V11M8 5.1v.1',
  menu: 'M2.5 4.5h11M2.5 8h11M2.5 11.5h11',
  expand: 'M6 4l4 4-4 4',
  close: 'M4 4l8 8M12 4l-8 8',
  theme: 'M8 2a6 6 0 1 0 .01 0M8 2v12',
  search: 'M7 2.5a4.5 4.5 0 1 0 .01 0M10.4 10.4 13.5 13.5',
  copy: 'M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3',
  play: 'M5 3l7.5 5L5 13z',
  pause: 'M5.5 3v10M10.5 3v10',
  out: 'M6.5 2.5h-4v11h4M6 8h7.5M10.5 5l3 3-3 3',
  warning: 'M8 2.3 14.3 13.5H1.7zM8 6.5v3.2M8 11.6v.1',
};

/** @param {string} name */
export const icon = (name) =>
  svg('svg', { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] ?? PATHS.overview }));
