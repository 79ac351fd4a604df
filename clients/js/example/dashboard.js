// Shows the last message of each topic under `home`, with a form for publishing. To use another gateway, open
// `dashboard.html?gateway=ws://HOST:PORT`.

import { connect } from '../macula.js';

const rows = /** @type {HTMLTableSectionElement} */ (document.querySelector('tbody'));
const form = /** @type {HTMLFormElement} */ (document.querySelector('form'));
const status = /** @type {HTMLOutputElement} */ (document.querySelector('output'));

/** @type {Map<string, HTMLTableCellElement>} */
const cells = new Map();

/** @param {import('../macula.js').Message} message */
function show({ topic, content }) {
  if (!cells.has(topic)) {
    const row = rows.insertRow();
    row.insertCell().textContent = topic;
    cells.set(topic, row.insertCell());
  }
  /** @type {HTMLTableCellElement} */ (cells.get(topic)).textContent = typeof content === 'string' ? content : JSON.stringify(content);
}

try {
  const gateway = new URLSearchParams(location.search).get('gateway') ?? 'ws://127.0.0.1:8081';
  const mesh = await connect(gateway);
  const showStatus = () => (status.textContent = mesh.error?.message ?? mesh.state);
  mesh.addEventListener('change', showStatus);
  showStatus();
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const { topic, content } = Object.fromEntries(new FormData(form));
    await mesh.publish(String(topic), String(content), { retained: true }).then(showStatus, (error) => (status.textContent = error.message));
  });
  await mesh.subscribe('home.#', show, { retained: true });
} catch (error) {
  status.textContent = String(error);
}
