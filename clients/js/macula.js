// A client of a Macula mesh for browsers and Node.js: publish, subscribe, call and answer over one WebSocket.
//
//   const mesh = await connect('ws://127.0.0.1:8081', { user: 'anna', password: 'secret' });
//   await mesh.subscribe('home.#', ({ topic, content }) => console.log(topic, content));
//   await mesh.publish('home.light', 'on');
//
// A lost connection is opened again, and goes on where it was: each listener gets what was published meanwhile, once,
// or else `onGap` is called.

/** Interval of the watchdog. It counts ticks and reads no clock, so a device that was asleep does not give up on a good connection. */
const TICK_MS = 5_000;

/** Ticks until a connection must be signed in, until a quiet gateway is pinged, and until a connection without progress is lost. */
const SIGN_IN_TICKS = 3;
const PING_TICKS = 3;
const STALLED_TICKS = 6;

/** So many received bytes explain why the answer to a ping is late: it waits behind them. */
const PROGRESS_BYTES = 4_096;

/** The slowest upload that is waited for. */
const UPLOAD_BYTES_PER_TICK = 5_000;

/** How long the gateway may take to answer a request that it has received, and how much longer than its timeout to answer a call. */
const ANSWER_MS = 30_000;
const CALL_GRACE_MS = 5_000;

/** The gateway closes a connection on which a longer message comes. */
const MESSAGE_BYTES_MAX = 8 * 1024 * 1024;

/** The pause before the first try to reconnect; it doubles with each further one. */
const PAUSE_MIN_MS = 500;
const PAUSE_MAX_MS = 30_000;

/** How long requests wait for a lost connection to return. */
const PATIENCE_MS = 10_000;

/** The gateway is told at least this often what was handled: every so many messages, and after this time. */
const TAKEN_EVERY = 100;
const TAKEN_AFTER_MS = 100;

/** Close codes: signed out by an operator or not let in; another connection took over the session. */
const REFUSED = 1008;
const REPLACED = 4001;

/**
 * What is published, called with and answered. Strings are sent as text, bytes as they are, and everything else as JSON.
 * @typedef {string | number | boolean | null | undefined | object | Uint8Array} Content
 */
/**
 * @typedef {object} Options
 * @property {string} [user]
 * @property {string} [password]
 * @property {typeof globalThis.WebSocket} [WebSocket] for Node.js before 22, which has none: that of the package `ws`
 * @property {(gap: Gap) => unknown} [onGap] called when listeners may have missed messages; by default, a warning goes to the console
 */
/**
 * @typedef {object} Gap
 * @property {number | null} lost how many messages were dropped; null if the gateway no longer had the session, so that nobody knows
 */
/**
 * @typedef {object} Message
 * @property {string} topic
 * @property {any} content text, bytes (Uint8Array), or what the JSON says
 * @property {string} [contentType] where it does not follow from the content
 * @property {Record<string, string>} headers
 * @property {boolean} isRetained whether it was published before the subscription was made
 */
/** @typedef {(message: Message) => unknown} Listener what it returns is awaited before the message counts as handled */
/**
 * @typedef {object} Call
 * @property {string} caller the id of the node that calls, or of the client's gateway
 * @property {number} timeoutMs how long the caller waits
 * @property {AbortSignal} signal aborted when the caller has given up
 */
/** @typedef {(content: any, call: Call) => Content | Promise<Content>} Handler */
/** @typedef {{resolve: (answer: any) => void, reject: (error: Error) => void, leftMs: number, sentBytes: number}} Waiting */
/** @typedef {{ids: Set<number>, isActive: boolean, pattern: string, group?: string, retained: boolean, listeners: Map<Listener, number>, onEnd: Map<Listener, (error: MaculaError) => unknown>}} Interest */

/** Why something did not work. `code` is for programs, the message for people. */
export class MaculaError extends Error {
  /** @param {{code: string, message: string, hint?: string, may_have_run?: boolean}} error */
  constructor({ code, message, hint, may_have_run: mayHaveRun = false }) {
    super(hint ? `${message} (${hint})` : message);
    this.name = 'MaculaError';
    this.code = code;
    /** Whether a call may have reached its handler, so that repeating it could do the same twice. */
    this.mayHaveRun = mayHaveRun;
  }
}

/**
 * @param {string} message
 * @param {boolean} [mayHaveRun]
 */
const unreachable = (message, mayHaveRun = false) => new MaculaError({ code: 'unreachable', message, may_have_run: mayHaveRun });

/** @param {string} message */
const invalid = (message) => new MaculaError({ code: 'invalid', message });

/**
 * Connects to a gateway: the address of `gateway.http`, as in `ws://127.0.0.1:8081`, or `wss://…` for that of `gateway.http_tls`.
 * Fails if it cannot be reached or does not let the user in.
 * @param {string | URL} address
 * @param {Options} [options]
 * @returns {Promise<Mesh>}
 */
export async function connect(address, options = {}) {
  const mesh = new Mesh(address, options);
  await mesh.opened;
  return mesh;
}

/** A connection to a mesh. The event `change` tells of changes of `state`. */
export class Mesh extends EventTarget {
  /** @type {'connecting' | 'open' | 'closed'} */
  state = 'connecting';
  /** @type {Error | null} why it is not open */
  error = null;

  #address;
  #options;
  /** @type {WebSocket | null} */
  #socket = null;
  #session = '';
  #lastId = 0;
  /** How many connections there were. */
  #connections = 0;
  #failures = 0;
  /** Why the gateway ended the last connection that was signed in, if it did. */
  #dismissal = '';
  /** What the runtime said of the last connection that broke, if it says anything. */
  #cause = '';
  /** @type {(() => void)[]} called at the next change of `state` */
  #waiting = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #pause;
  /** @type {Watchdog | undefined} */
  #watchdog;
  /** Whether the session is new and may still lack subscriptions. */
  #mustSubscribe = false;
  /** How many of the messages that the session has dropped were reported. */
  #lostTotal = 0;
  /** The gateway's timeout for calls that have none. Gateways before 0.2 do not tell it. */
  #callTimeoutMs = 60_000;
  /** @type {Map<number, Waiting>} */
  #requests = new Map();
  /** @type {Map<string, Interest>} */
  #interests = new Map();
  /** @type {Map<string, {handler: Handler, turns: Turns}>} */
  #procedures = new Map();
  /** @type {Map<number, AbortController>} */
  #calls = new Map();
  #handled = new Handled((number) => this.#send({ do: 'taken', number }));

  /**
   * @param {string | URL} address
   * @param {Options} options
   */
  constructor(address, options) {
    super();
    this.#address = socketAddress(address);
    this.#options = options;
    if (!(options.WebSocket ?? globalThis.WebSocket)) throw new TypeError('this runtime has no WebSocket: pass that of the package `ws`');
    /** Settled by the first try to connect. */
    this.opened = this.#changed().then(() => {
      if (this.error) throw this.error;
    });
    this.opened.catch(() => {});
    this.#open();
  }

  /**
   * Calls `listener` with each message of a topic, or of all that a pattern matches: `*` is one segment, `#` any number. Returns what ends
   * that. With `retained`, the last values of these topics come first. Of the listeners of a `group` in the whole mesh, one gets each message.
   * `onEnd` is called if the gateway ends the subscription, as when the user loses the right; by default, the reason goes to the console.
   * @param {string} pattern
   * @param {Listener} listener
   * @param {{retained?: boolean, group?: string, onEnd?: (error: MaculaError) => unknown}} [options]
   * @returns {Promise<() => Promise<void>>}
   */
  async subscribe(pattern, listener, { retained = false, group, onEnd = (error) => console.error(error) } = {}) {
    if (typeof listener !== 'function') throw invalid('the listener must be a function');
    if (this.state === 'closed') throw this.error ?? unreachable('the connection was closed');
    const key = JSON.stringify([pattern, group]);
    const earlier = this.#interests.get(key);
    const interest = earlier ?? { ids: new Set(), isActive: false, pattern, group, retained, listeners: new Map(), onEnd: new Map() };
    interest.onEnd.set(listener, onEnd);
    this.#interests.set(key, interest);
    const stop = async () => {
      interest.listeners.delete(listener);
      interest.onEnd.delete(listener);
      if (interest.listeners.size || this.#interests.get(key) !== interest) return;
      this.#interests.delete(key);
      if (this.state === 'open') await this.#ask({ do: 'unsubscribe', pattern, group });
    };
    if (interest.isActive && !retained) {
      interest.listeners.set(listener, Infinity);
      return stop;
    }
    try {
      await this.#insist(() => this.#announce(interest, retained, listener));
    } catch (error) {
      interest.listeners.delete(listener);
      interest.onEnd.delete(listener);
      if (!interest.listeners.size && this.#interests.get(key) === interest) this.#interests.delete(key);
      throw error;
    }
    return stop;
  }

  /**
   * Publishes to a topic. With `retained`, later subscribers get it as well, for `lifetimeMs` if given. With `acknowledged`, waits until all
   * subscribers have it.
   * @param {string} topic
   * @param {Content} [content]
   * @param {{retained?: boolean, lifetimeMs?: number, acknowledged?: boolean, headers?: Record<string, string>, contentType?: string}} [options]
   * @returns {Promise<{reached: number, missed: number}>} how many nodes and subscriptions got it, and how many should have
   */
  async publish(topic, content, { retained, lifetimeMs, acknowledged, headers, contentType } = {}) {
    checkDuration('lifetimeMs', lifetimeMs);
    await this.#isOpen();
    const how = { retain: retained, for_ms: lifetimeMs, acknowledged, headers, content_type: contentType };
    return this.#ask({ do: 'publish', topic, ...encode(content), ...how });
  }

  /**
   * Calls a procedure, and returns its result. Aborting `signal` stops it.
   * @param {string} procedure
   * @param {Content} [content]
   * @param {{timeoutMs?: number, idempotent?: boolean, signal?: AbortSignal}} [options]
   * @returns {Promise<any>}
   */
  async call(procedure, content, { timeoutMs, idempotent, signal } = {}) {
    checkDuration('timeoutMs', timeoutMs);
    await this.#isOpen(signal);
    signal?.throwIfAborted();
    const id = this.#newId();
    const request = { id, do: 'call', procedure, ...encode(content), timeout_ms: timeoutMs, idempotent };
    const cancel = () => {
      this.#send({ do: 'cancel', id });
      this.#settle(id)?.reject(/** @type {AbortSignal} */ (signal).reason);
    };
    signal?.addEventListener('abort', cancel);
    try {
      return decode(await this.#ask(request, (timeoutMs ?? this.#callTimeoutMs) + CALL_GRACE_MS));
    } finally {
      signal?.removeEventListener('abort', cancel);
    }
  }

  /**
   * Answers calls of a procedure, from this and any other node, until the returned function is called. What `handler` throws is the caller's
   * error. With `concurrency`, it works on so many calls at once, and others wait.
   * @param {string} procedure
   * @param {Handler} handler
   * @param {{concurrency?: number}} [options]
   * @returns {Promise<() => Promise<void>>}
   */
  async serve(procedure, handler, { concurrency } = {}) {
    if (typeof handler !== 'function') throw invalid('the handler must be a function');
    if (concurrency !== undefined && !(concurrency > 0)) throw invalid('`concurrency` must be 1 or more');
    await this.#isOpen();
    if (this.#procedures.has(procedure)) throw new MaculaError({ code: 'conflict', message: `${procedure} is served already` });
    const served = { handler, turns: new Turns(concurrency) };
    this.#procedures.set(procedure, served);
    try {
      await this.#insist(() => this.#ask({ do: 'serve', procedure }), () => this.#connections);
    } catch (error) {
      this.#procedures.delete(procedure);
      throw error;
    }
    return async () => {
      if (this.#procedures.get(procedure) !== served) return;
      this.#procedures.delete(procedure);
      if (this.state === 'open') await this.#ask({ do: 'unserve', procedure });
    };
  }

  /** Ends the connection, and everything on it. */
  close() {
    this.#end(null);
  }

  #open() {
    this.#cause = '';
    /** @type {WebSocket} */
    let socket;
    try {
      socket = new (this.#options.WebSocket ?? globalThis.WebSocket)(this.#address);
    } catch (error) {
      this.#cause = describe(error);
      return this.#lost(0, '');
    }
    this.#socket = socket;
    socket.binaryType = 'arraybuffer';
    const isCurrent = () => this.#socket === socket;
    const watchdog = new Watchdog({
      isWaiting: () => this.#requests.size > 0,
      ping: () => this.#ping(),
      giveUp: () => this.#drop(`${this.#address.host} does not answer`),
    });
    this.#watchdog = watchdog;
    // A long message comes as binary parts, and its last part as text.
    const decoder = new TextDecoder('utf-8', { ignoreBOM: true });
    let beginning = '';
    socket.onopen = () => this.#greet().catch((error) => isCurrent() && this.#refused(error));
    socket.onmessage = ({ data }) => {
      if (!isCurrent()) return;
      try {
        const part = typeof data === 'string' ? data : decoder.decode(data);
        watchdog.received(part.length);
        const text = beginning + part;
        beginning = typeof data === 'string' ? '' : text;
        if (text.length > MESSAGE_BYTES_MAX) throw new Error('a message is too long');
        if (typeof data === 'string') this.#receive(JSON.parse(text));
      } catch (error) {
        this.#drop(`${this.#address.host} does not speak the protocol of a gateway: ${describe(error)}`);
      }
    };
    socket.onclose = ({ code, reason }) => isCurrent() && this.#lost(code, reason);
    socket.onerror = (event) => {
      if (!isCurrent()) return;
      this.#cause = /** @type {any} */ (event).message ?? '';
      // Some versions of Node.js send no `close` after a failed attempt to connect.
      if (socket.readyState === 0) this.#drop('');
    };
  }

  /** Signs in, and takes up everything where it was. */
  async #greet() {
    const { user, password } = this.#options;
    const resume = this.#session ? { session: this.#session, after: this.#handled.upTo } : undefined;
    const welcome = await this.#ask({ do: 'hello', user, password, confirm: true, resume });
    if (typeof welcome?.session !== 'string') throw unreachable(`${this.#address.host} does not speak the protocol of a gateway`);
    this.#watchdog?.signedIn();
    this.#session = welcome.session;
    this.#callTimeoutMs = welcome.call_timeout_ms ?? this.#callTimeoutMs;
    if (!welcome.resumed) {
      this.#handled.reset();
      this.#lostTotal = 0;
      this.#mustSubscribe = true;
      for (const { ids } of this.#interests.values()) ids.clear();
    }
    this.#noteLostTotal(welcome.lost_total ?? 0);
    const hasGap = this.#mustSubscribe && this.#interests.size > 0;
    for (const interest of hasGap ? this.#interests.values() : []) {
      // One whose `subscribe` has not returned yet is made by that call, which also reports a refusal.
      if (!interest.isActive) continue;
      await this.#again(this.#announce(interest, interest.retained), (error) => this.#withdraw(interest, error));
    }
    this.#mustSubscribe = false;
    if (hasGap && resume) this.#reportGap(null);
    for (const procedure of this.#procedures.keys()) await this.#again(this.#ask({ do: 'serve', procedure }));
    this.#failures = 0;
    this.#connections++;
    this.#change('open', null);
  }

  /** @param {number} total how many messages the session has dropped since it began */
  #noteLostTotal(total) {
    if (total <= this.#lostTotal) return;
    const lost = total - this.#lostTotal;
    this.#lostTotal = total;
    this.#reportGap(lost);
  }

  /** @param {number | null} lost */
  #reportGap(lost) {
    const warn = () => console.warn(lost ? `macula: ${lost} messages were dropped` : 'macula: the session was lost, and messages may be missing');
    notify(this.#options.onGap ?? warn, { lost });
  }

  /**
   * The answer to a ping shows that the gateway has all earlier requests, and that none of their answers is still on its way. Only such
   * rounds count against a request, so a slow connection lets none expire.
   */
  async #ping() {
    const earlier = [...this.#requests];
    await this.#ask({ do: 'ping' }, Infinity);
    for (const [id, waiting] of earlier) {
      if (waiting.leftMs > 0) waiting.leftMs -= TICK_MS;
      else this.#settle(id)?.reject(new MaculaError({ code: 'timeout', message: 'the gateway did not answer the request', may_have_run: true }));
    }
  }

  /**
   * What the user may no longer do must not keep the rest from going on.
   * @param {Promise<unknown>} request
   * @param {(error: MaculaError) => unknown} [onRefusal]
   */
  async #again(request, onRefusal = (error) => console.error(error)) {
    try {
      await request;
    } catch (error) {
      if (!(error instanceof MaculaError) || ['unreachable', 'timeout', 'overloaded'].includes(error.code)) throw error;
      onRefusal(error);
    }
  }

  /**
   * The gateway has ended a subscription, or refuses to make it again.
   * @param {Interest} interest
   * @param {MaculaError} error
   */
  #withdraw(interest, error) {
    this.#interests.delete(JSON.stringify([interest.pattern, interest.group]));
    for (const onEnd of interest.onEnd.values()) notify(onEnd, error);
  }

  /**
   * Subscribes under a new number, which is in each message. Retained values are for the listener that asked for them; others have theirs.
   * @param {Interest} interest
   * @param {boolean} retained
   * @param {Listener} [listener]
   */
  async #announce(interest, retained, listener) {
    const id = this.#newId();
    if (listener) interest.listeners.set(listener, id);
    else for (const known of interest.listeners.keys()) interest.listeners.set(known, id);
    // Messages that are queued or on their way still have an earlier number.
    interest.ids.add(id);
    interest.retained ||= retained;
    await this.#ask({ id, do: 'subscribe', pattern: interest.pattern, group: interest.group, retained });
    interest.isActive = true;
  }

  /** @param {Error} error why the gateway did not let this user in */
  #refused(error) {
    if (!this.#session) return this.#end(error);
    if (this.#dismissal && error instanceof MaculaError && error.code === 'forbidden') {
      // The gateway has revoked these credentials, so further attempts are useless.
      const revoked = new MaculaError({ code: 'forbidden', message: this.#dismissal });
      for (const interest of [...this.#interests.values()]) this.#withdraw(interest, revoked);
      return this.#end(revoked);
    }
    this.#socket?.close();
    this.error = error;
  }

  /** Gives the connection up without waiting for the other side. @param {string} reason */
  #drop(reason) {
    const socket = this.#socket;
    this.#lost(0, reason);
    // The package `ws` would keep Node.js running while it waits for an answer to `close`.
    if (socket && 'terminate' in socket) /** @type {any} */ (socket).terminate();
    else socket?.close();
  }

  /**
   * @param {number} code
   * @param {string} reason
   */
  #lost(code, reason) {
    const { host } = this.#address;
    const why = this.#session ? `the connection to ${host} was lost` : `${host} cannot be reached${this.#cause && ': '}${this.#cause}`;
    const error = unreachable(reason || why, Boolean(this.#session));
    this.#socket = null;
    this.#watchdog?.stop();
    for (const { reject } of this.#requests.values()) reject(error);
    this.#requests.clear();
    for (const call of this.#calls.values()) call.abort();
    this.#calls.clear();
    // Who was never let in has a wrong address or password.
    if (code === REPLACED || !this.#session) return this.#end(error);
    const wasOpen = this.state === 'open';
    if (wasOpen) this.#dismissal = code === REFUSED ? reason : '';
    // Whether credentials were revoked shows at the next attempt. A client that an operator disconnected stays away for a while.
    const mustWait = code === REFUSED && (!wasOpen || reason === 'signed out');
    const pause = mustWait ? PAUSE_MAX_MS : Math.min(PAUSE_MIN_MS * 2 ** this.#failures++, PAUSE_MAX_MS);
    // Not all clients of a gateway that restarts come in the same moment.
    this.#pause = setTimeout(() => this.#open(), pause * (0.75 + Math.random() / 2));
    // Last, because a listener may call `close`.
    this.#change('connecting', error);
  }

  /** @param {Error | null} error */
  #end(error) {
    const socket = this.#socket;
    this.#socket = null;
    clearTimeout(this.#pause);
    this.#watchdog?.stop();
    this.#handled.stop();
    for (const { reject } of this.#requests.values()) reject(error ?? unreachable('the connection was closed', true));
    this.#requests.clear();
    for (const call of this.#calls.values()) call.abort();
    socket?.close();
    this.#change('closed', error);
  }

  /** @param {any} received */
  #receive(received) {
    const { id, ok, error, message, call, cancelled, lost, total, unsubscribed } = received;
    if (message) this.#deliver(message);
    else if (call) this.#answer(call);
    else if (cancelled) this.#calls.get(cancelled)?.abort();
    else if (lost && total) this.#noteLostTotal(total);
    else if (lost) this.#reportGap(lost);
    else if (unsubscribed) {
      const interest = [...this.#interests.values()].find(({ ids }) => ids.has(unsubscribed.subscription));
      if (interest) this.#withdraw(interest, new MaculaError(unsubscribed.error));
    } else if (id) {
      const failure = error && new MaculaError(error);
      const waiting = this.#settle(id);
      if (waiting) this.#watchdog?.answered(waiting.sentBytes);
      if (failure) waiting?.reject(failure);
      else waiting?.resolve(ok);
    }
  }

  /** @param {any} message */
  #deliver(message) {
    const { number, subscriptions, topic, headers = {}, content_type: contentType, retained: isRetained = false } = message;
    const handled = this.#handled.begin(number);
    if (!handled) return;
    const given = { topic, content: decode(message), contentType, headers, isRetained };
    const listeners = [...this.#interests.values()].flatMap(({ ids, listeners }) => {
      if (!subscriptions.some((/** @type {number} */ id) => ids.has(id))) return [];
      return [...listeners].filter(([, asked]) => !isRetained || subscriptions.includes(asked)).map(([listener]) => listener);
    });
    Promise.all(listeners.map((listener) => notify(listener, given))).then(handled);
  }

  /** @param {any} call */
  async #answer(call) {
    const { number } = call;
    const stopped = new AbortController();
    this.#calls.set(number, stopped);
    const written = (/** @type {object} */ answer) => serialize({ do: 'answer', call: number, ...answer });
    let answer;
    try {
      // JSON cannot hold everything: that is an error of the handler as well.
      answer = written(encode(await this.#handle(call, stopped.signal)));
    } catch (error) {
      answer = written({ error: describe(error) });
    }
    if (this.#calls.get(number) === stopped) this.#calls.delete(number);
    if (!stopped.signal.aborted) this.#say(answer);
  }

  /**
   * @param {any} call
   * @param {AbortSignal} signal
   */
  async #handle(call, signal) {
    const { procedure, caller, timeout_ms: timeoutMs } = call;
    const served = this.#procedures.get(procedure);
    if (!served) throw new Error(`${procedure} is not served here`);
    await served.turns.take();
    try {
      signal.throwIfAborted();
      return await served.handler(decode(call), { caller, timeoutMs, signal });
    } finally {
      served.turns.leave();
    }
  }

  #newId() {
    this.#lastId += 1;
    return this.#lastId;
  }

  /** @param {number} id */
  #settle(id) {
    const waiting = this.#requests.get(id);
    this.#requests.delete(id);
    return waiting;
  }

  /**
   * @param {{id?: number, do: string, [field: string]: unknown}} request
   * @param {number} [answerMs] how long the gateway may take
   * @returns {Promise<any>}
   */
  #ask(request, answerMs = ANSWER_MS) {
    const id = request.id ?? this.#newId();
    const text = serialize({ ...request, id });
    return new Promise((resolve, reject) => {
      if (this.#say(text)) this.#requests.set(id, { resolve, reject, leftMs: answerMs, sentBytes: this.#watchdog?.sentBytes ?? 0 });
      else reject(unreachable('there is no connection'));
    });
  }

  /** @param {object} message */
  #send(message) {
    return this.#say(JSON.stringify(message));
  }

  /** @param {string} text */
  #say(text) {
    if (this.#socket?.readyState !== 1) return false;
    this.#socket.send(text);
    this.#watchdog?.sent(text.length);
    return true;
  }

  /** Waits for a lost connection to return. @param {AbortSignal} [signal] */
  async #isOpen(signal) {
    const until = performance.now() + PATIENCE_MS;
    // A socket that closes says so before its end is known.
    const isBetween = () => this.state === 'connecting' || (this.state === 'open' && this.#socket?.readyState !== 1);
    while (isBetween() && performance.now() < until) {
      signal?.throwIfAborted();
      await this.#changed(until - performance.now(), signal);
    }
    if (this.state !== 'open') throw this.error ?? unreachable('the connection was closed');
  }

  /**
   * Asks, up to 5 times if the connection breaks before the answer comes. If the next one has taken it up by itself, `begun` has grown.
   * @param {() => Promise<unknown>} ask
   * @param {() => number} [begun]
   */
  async #insist(ask, begun = () => 0) {
    for (let tries = 1, before = -1; before === -1 || begun() === before; tries++) {
      await this.#isOpen();
      before = begun();
      try {
        return void (await ask());
      } catch (error) {
        if (!(error instanceof MaculaError) || error.code !== 'unreachable' || tries === 5) throw error;
      }
      await this.#isOpen();
    }
  }

  /**
   * Resolves at the next change of `state`, after `timeoutMs`, or when `signal` is aborted.
   * @param {number} [timeoutMs]
   * @param {AbortSignal} [signal]
   * @returns {Promise<void>}
   */
  #changed(timeoutMs, signal) {
    return new Promise((resolve) => {
      const done = () => {
        clearTimeout(timer);
        signal?.removeEventListener('abort', done);
        resolve();
      };
      signal?.addEventListener('abort', done);
      const timer = timeoutMs === undefined ? undefined : setTimeout(done, timeoutMs);
      this.#waiting.push(done);
    });
  }

  /**
   * @param {'connecting' | 'open' | 'closed'} state
   * @param {Error | null} error
   */
  #change(state, error) {
    if (this.state === 'closed') return;
    [this.state, this.error] = [state, error];
    for (const done of this.#waiting.splice(0)) done();
    this.dispatchEvent(new Event('change'));
  }
}

/** Notices a connection that makes no progress. Browsers do not notice when a network goes away. */
class Watchdog {
  /** Bytes that were sent on this connection. */
  sentBytes = 0;
  /** How many of them the gateway must have by now. */
  #arrivedBytes = 0;
  /** How many of them are in front of the ping that is not answered yet; null if there is none. @type {number | null} */
  #pingAt = null;
  /** Ticks and received bytes since the last progress. */
  #ticks = 0;
  #receivedBytes = 0;
  #isSignedIn = false;
  #timer = setInterval(() => this.#tick(), TICK_MS);
  #connection;

  /** @param {{isWaiting: () => boolean, ping: () => Promise<void>, giveUp: () => void}} connection */
  constructor(connection) {
    this.#connection = connection;
  }

  signedIn() {
    this.#isSignedIn = true;
    this.#progress();
  }

  /** @param {number} bytes */
  sent(bytes) {
    this.sentBytes += bytes;
  }

  /**
   * Anything counts as progress, unless a ping is overdue: then there must be a download or an upload that holds it up.
   * @param {number} bytes
   */
  received(bytes) {
    this.#receivedBytes += bytes;
    if (!this.#isSignedIn) return;
    if (this.#pingAt === null || this.#receivedBytes >= PROGRESS_BYTES || this.#pingAt - this.#arrivedBytes >= PROGRESS_BYTES) this.#progress();
  }

  /** @param {number} sentBytes what had been sent with the request that is answered now */
  answered(sentBytes) {
    this.#arrivedBytes = Math.max(this.#arrivedBytes, sentBytes);
    this.#progress();
  }

  stop() {
    clearInterval(this.#timer);
  }

  #progress() {
    this.#ticks = 0;
    this.#receivedBytes = 0;
  }

  #tick() {
    this.#ticks++;
    this.#arrivedBytes = Math.min(this.#arrivedBytes + UPLOAD_BYTES_PER_TICK, this.sentBytes);
    if (this.#ticks >= (this.#isSignedIn ? STALLED_TICKS : SIGN_IN_TICKS)) return this.#connection.giveUp();
    if (!this.#isSignedIn || this.#pingAt !== null) return;
    if (this.#ticks < PING_TICKS && !this.#connection.isWaiting()) return;
    this.#pingAt = this.sentBytes;
    const done = () => (this.#pingAt = null);
    this.#connection.ping().then(done, done);
  }
}

/** Who may work at the same time; others wait, in order. */
class Turns {
  #free;
  /** @type {(() => void)[]} */
  #waiting = [];

  constructor(max = Infinity) {
    this.#free = max;
  }

  async take() {
    if (this.#free > 0) this.#free--;
    else await new Promise((/** @type {(value: void) => void} */ resolve) => this.#waiting.push(resolve));
  }

  leave() {
    const next = this.#waiting.shift();
    if (next) next();
    else this.#free++;
  }
}

/** Which messages were handled: the gateway keeps the others, and sends them again over the next connection. */
class Handled {
  /** The highest number that came. */
  #last = 0;
  #told = 0;
  /** Numbers of messages whose listeners are at work, in order. */
  #open = new Set();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #tell;

  /** @param {(number: number) => void} tell */
  constructor(tell) {
    this.#tell = tell;
  }

  /** All messages up to this one were handled. */
  get upTo() {
    const [first] = this.#open;
    return first === undefined ? this.#last : first - 1;
  }

  /**
   * Returns what to call once this message was handled; null: it came before.
   * @param {number} number
   */
  begin(number) {
    if (number <= this.#last) return null;
    const open = this.#open;
    this.#last = number;
    open.add(number);
    return () => {
      open.delete(number);
      if (open !== this.#open) return;
      if (this.upTo - this.#told >= TAKEN_EVERY) this.#report();
      else this.#timer ??= setTimeout(() => this.#report(), TAKEN_AFTER_MS);
    };
  }

  /** Another session begins to count anew. */
  reset() {
    this.stop();
    this.#open = new Set();
    [this.#last, this.#told] = [0, 0];
  }

  stop() {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  #report() {
    this.stop();
    if (this.upTo > this.#told) this.#tell((this.#told = this.upTo));
  }
}

/**
 * Returns the URL of the gateway's WebSocket. Errors do not repeat the address, which may hold a password.
 * @param {string | URL} address
 */
function socketAddress(address) {
  const base = String(address).replace(/^http/i, 'ws');
  try {
    return new URL('/v1/socket?parts=true', base);
  } catch {
    throw new TypeError('the address is not like ws://127.0.0.1:8081, with a port up to 65535');
  }
}

/**
 * JSON would send NaN and Infinity as null, which means no value.
 * @param {string} name
 * @param {number | undefined | null} ms
 */
function checkDuration(name, ms) {
  if (ms !== undefined && ms !== null && !(Number.isFinite(ms) && ms >= 0)) throw invalid(`\`${name}\` must be a number of milliseconds`);
}

/**
 * Calls the application. What it throws must not keep anything else from going on.
 * @template T
 * @param {(value: T) => unknown} callback
 * @param {T} value
 */
async function notify(callback, value) {
  try {
    await callback(value);
  } catch (error) {
    console.error(error);
  }
}

/** @param {object} message */
function serialize(message) {
  const text = JSON.stringify(message);
  if (text.length > MESSAGE_BYTES_MAX) throw invalid('the content is too long: it may have up to 1 MiB');
  return text;
}

/** Returns a short text for anything that can be thrown. @param {unknown} error */
function describe(error) {
  try {
    const text = String(error instanceof Error ? error.message : error).slice(0, 65_536);
    // The gateway takes no JSON with half a surrogate pair.
    return text.replace(/\p{Surrogate}/gu, '\ufffd');
  } catch {
    return 'unknown error';
  }
}

/** @param {Content} content */
function encode(content) {
  if (content === undefined) return {};
  if (typeof content === 'string') return { encoding: 'text', payload: content };
  if (!(content instanceof Uint8Array)) return { encoding: 'json', payload: content };
  let binary = '';
  for (let at = 0; at < content.length; at += 0x8000) binary += String.fromCharCode(...content.subarray(at, at + 0x8000));
  return { encoding: 'base64', payload: btoa(binary) };
}

/** @param {{encoding?: string, payload?: any}} message */
function decode({ encoding, payload }) {
  return encoding === 'base64' ? Uint8Array.from(atob(payload), (character) => character.charCodeAt(0)) : payload;
}
