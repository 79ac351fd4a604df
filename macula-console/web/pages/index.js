// All pages, in menu order. To add a page, create a file in this folder and list it here.

import access from './access.js';
import clients from './clients.js';
import coordination from './coordination.js';
import directory from './directory.js';
import events from './events.js';
import history from './history.js';
import metrics from './metrics.js';
import node from './node.js';
import overview from './overview.js';
import plugins from './plugins.js';
import procedures from './procedures.js';
import sites from './sites.js';
import state from './state.js';
import topics from './topics.js';
import trace from './trace.js';
import users from './users.js';

/** @type {{title?: string, isFolded?: boolean, pages: import('../types.d.ts').Page[]}[]} */
export const groups = [
  { pages: [overview, sites, history, events] },
  { title: 'Devices', pages: [clients, users, access] },
  { title: 'Messages', pages: [topics, procedures, plugins, trace] },
  { title: 'Internals', isFolded: true, pages: [node, metrics, directory, coordination, state] },
];

export const pages = groups.flatMap(({ pages }) => pages);
