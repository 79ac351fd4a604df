// Shows the current value of each topic under `home`, using only the browser's `EventSource` and `fetch`. To use
// another gateway, open `graphql.html?gateway=http://HOST:PORT`.

const VALUES = /* GraphQL */ `subscription {
  messages(pattern: "home.#", retained: true) { message { topic content { text size } } }
}`;

const PUBLISH = /* GraphQL */ `mutation ($topic: String!, $text: String!) {
  publish(topic: $topic, content: { text: $text }, retain: true) { reached }
}`;

const gateway = new URLSearchParams(location.search).get('gateway') ?? 'http://127.0.0.1:8081';
const endpoint = `${gateway}/v1/graphql`;

const table = /** @type {HTMLTableSectionElement} */ (document.querySelector('tbody'));
const form = /** @type {HTMLFormElement} */ (document.querySelector('form'));
const status = /** @type {HTMLOutputElement} */ (document.querySelector('output'));

/** @type {Map<string, HTMLTableRowElement>} */
const rows = new Map();

/** @param {{ topic: string, content: { text: string | null, size: number } }} message */
function show({ topic, content }) {
  // An empty payload clears a retained value.
  if (content.size === 0) {
    rows.get(topic)?.remove();
    rows.delete(topic);
    return;
  }
  let row = rows.get(topic);
  if (!row) {
    row = table.insertRow();
    row.insertCell().textContent = topic;
    row.insertCell();
    rows.set(topic, row);
  }
  row.cells[1].textContent = content.text ?? `${content.size} bytes`;
}

const events = new EventSource(`${endpoint}?${new URLSearchParams({ query: VALUES })}`);
events.addEventListener('open', () => {
  // Every connection starts with the retained values, and some may have been cleared since the last one.
  rows.clear();
  table.replaceChildren();
  status.textContent = 'connected';
});
events.addEventListener('next', (event) => {
  const { data, errors } = JSON.parse(event.data);
  if (errors) status.textContent = errors[0].message;
  else show(data.messages.message);
});
// The subscription has failed. Without `close`, the browser would start it again.
events.addEventListener('complete', () => events.close());
events.addEventListener('error', () => {
  status.textContent = `no connection to ${gateway}: check gateway.http and gateway.origins`;
});

form.addEventListener('submit', async (event) => {
  event.preventDefault();
  const body = JSON.stringify({ query: PUBLISH, variables: Object.fromEntries(new FormData(form)) });
  try {
    const response = await fetch(endpoint, { method: 'POST', headers: { 'content-type': 'application/json' }, body });
    const { errors, error } = await response.json();
    status.textContent = (errors?.[0] ?? error)?.message ?? 'published';
  } catch (error) {
    status.textContent = String(error);
  }
});
