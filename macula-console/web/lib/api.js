// The node's admin API. Paths are those of its documentation, as in `get('/v1/status')`.

/** @typedef {import('../types.d.ts').ErrorInfo} ErrorInfo */

/** A request that failed. */
export class ApiError extends Error {
  /**
   * @param {ErrorInfo} info
   * @param {number} status the HTTP status; 0 if the node did not answer
   */
  constructor(info, status) {
    super(info.message);
    this.name = 'ApiError';
    /** The kind of failure, for programs. */
    this.code = info.code;
    /** What to try. */
    this.hint = info.hint;
    this.info = info;
    this.status = status;
  }
}

/** Told when the node answers that nobody is signed in. */
export const signedOut = new EventTarget();

/**
 * Where the API has a path: relative to this page, which may be below any path of a proxy.
 * @param {string} path
 * @param {Record<string, any> | URLSearchParams} [query]
 */
function address(path, query = {}) {
  const url = new URL(path.replace(/^\//, ''), document.baseURI);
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
async function ask(method, url, body, signal) {
  const headers = body === undefined ? undefined : { 'content-type': 'application/json' };
  const text = body === undefined ? undefined : JSON.stringify(body);
  /** @type {Response} */
  let response;
  try {
    response = await fetch(url, { method, headers, body: text, signal, cache: 'no-store' });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError({ code: 'unreachable', message: 'the node does not answer' }, 0);
  }
  if (response.ok) return response;
  const answer = await response.json().catch(() => null);
  const info = answer?.error ?? { code: 'internal', message: `the node answered with status ${response.status}` };
  if (response.status === 401) signedOut.dispatchEvent(new Event('change'));
  throw new ApiError(info, response.status);
}

/**
 * @param {string} path
 * @param {Record<string, any>} [query] a list repeats its name; what is undefined is left out
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export const get = async (path, query, signal) => (await ask('GET', address(path, query), undefined, signal)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export const post = async (path, body = {}, signal) => (await ask('POST', address(path), body, signal)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const put = async (path, body = {}) => (await ask('PUT', address(path), body)).json();

/**
 * @param {string} path
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const patch = async (path, body = {}) => (await ask('PATCH', address(path), body)).json();

/**
 * @param {string} path
 * @param {Record<string, any>} [query]
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export const del = async (path, query, body) => (await ask('DELETE', address(path, query), body)).json();

/**
 * Reads an answer line by line, until it ends or `signal` is aborted. If `onLine` returns a promise, nothing more is read until it is
 * fulfilled: the node then drops what this page has no time for, and counts it.
 * @param {string} path
 * @param {Record<string, any>} query
 * @param {(line: string) => unknown} onLine
 * @param {AbortSignal} [signal]
 */
export async function textLines(path, query, onLine, signal) {
  const response = await ask('GET', address(path, query), undefined, signal);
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
 * The same for lines that are JSON, as `/v1/subscribe` has them. Throws the error with which the node ends a stream.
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
