// Client for the node's admin API. Paths are written as in its documentation: `get('/v1/status')`.
// While the page's URL names a site, the node that serves the page forwards the requests to it.

/** @typedef {import('../types.d.ts').ErrorInfo} ErrorInfo */

/** A failed API request. */
export class ApiError extends Error {
  /**
   * @param {ErrorInfo} info
   * @param {number} status the HTTP status, or 0 if the node did not respond
   */
  constructor(info, status) {
    super(info.message);
    this.name = 'ApiError';
    /** Machine-readable error code. */
    this.code = info.code;
    /** Suggested fix. */
    this.hint = info.hint;
    this.info = info;
    this.status = status;
  }
}

/** Dispatches `change` when the node responds with status 401. */
export const signedOut = new EventTarget();

/** Id of the member that the console shows, or an empty string for the node that serves it. */
export const site = new URLSearchParams(location.search).get('site') ?? '';

/** Prefix for a path that is meant for the node that serves the console, even while it shows a site. */
export const LOCAL = 'local:';

/**
 * Resolves an API path relative to this page, which a proxy may serve under any prefix.
 * @param {string} path
 * @param {Record<string, any> | URLSearchParams} [query]
 */
function address(path, query = {}) {
  const forwarded = site ? `/v1/remote/${encodeURIComponent(site)}${path}` : path;
  const url = new URL((path.startsWith(LOCAL) ? path.slice(LOCAL.length) : forwarded).replace(/^\//, ''), document.baseURI);
  url.hash = '';
  const pairs = query instanceof URLSearchParams ? [...query] : Object.entries(query);
  for (const [name, value] of pairs) {
    for (const one of [value].flat()) if (one !== undefined && one !== null && one !== '') url.searchParams.append(name, String(one));
  }
  return url;
}

/**
 * @param {string} method
 * @param {URL} url
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 */
async function request(method, url, body, signal) {
  const headers = body === undefined ? undefined : { 'content-type': 'application/json' };
  const text = body === undefined ? undefined : JSON.stringify(body);
  /** @type {Response} */
  let response;
  try {
    response = await fetch(url, { method, headers, body: text, signal, cache: 'no-store' });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError({ code: 'unreachable', message: 'the node is not responding' }, 0);
  }
  if (response.ok) return response;
  const answer = await response.json().catch(() => null);
  const info = answer?.error ?? { code: 'internal', message: `the node responded with status ${response.status}` };
  if (response.status === 401) signedOut.dispatchEvent(new Event('change'));
  throw new ApiError(info, response.status);
}

/**
 * @param {string} path
 * @param {Record<string, any>} [query] arrays become repeated parameters; empty values are omitted
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export const get = async (path, query, signal) => (await request('GET', address(path, query), undefined, signal)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export const post = async (path, body = {}, signal) => (await request('POST', address(path), body, signal)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const put = async (path, body) => (await request('PUT', address(path), body)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const patch = async (path, body = {}) => (await request('PATCH', address(path), body)).json();

/**
 * @param {string} path
 * @param {Record<string, any>} [query]
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const del = async (path, query, body) => (await request('DELETE', address(path, query), body)).json();

/**
 * Reads a response line by line until it ends or `signal` is aborted. If `onLine` returns a promise, reading
 * pauses until it resolves. The node drops and counts the messages that a slow page cannot keep up with.
 * @param {string} path
 * @param {Record<string, any>} query
 * @param {(line: string) => unknown} onLine
 * @param {AbortSignal} [signal]
 */
export async function textLines(path, query, onLine, signal) {
  const response = await request('GET', address(path, query), undefined, signal);
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    rest += decoder.decode(value, { stream: !done });
    const texts = rest.split('\n');
    rest = texts.pop() ?? '';
    let busy;
    for (const text of texts) busy = onLine(text);
    await busy;
    if (done) return;
  }
}

/**
 * Reads a stream of JSON lines, such as `/v1/subscribe`. Throws if the node ends the stream with an error.
 * @param {string} path
 * @param {Record<string, any>} query
 * @param {(document: any) => unknown} onLine
 * @param {AbortSignal} [signal]
 */
export const lines = (path, query, onLine, signal) =>
  textLines(path, query, (line) => {
    if (line.startsWith('{"error":{')) throw new ApiError(JSON.parse(line).error, 0);
    return line && onLine(JSON.parse(line));
  }, signal);
