// Macula client for browsers and Node.js: publish/subscribe, RPC, shared state and coordination over one WebSocket.
//
//   const mesh = await connect('ws://127.0.0.1:8081', { user: 'anna', password: 'secret' });
//   await mesh.subscribe('home.#', ({ topic, content }) => console.log(topic, content));
//   await mesh.publish('home.light', 'on');
//
// The client reconnects automatically and resumes its session. Each listener then receives the messages that
// it missed exactly once. If that is not possible, `onGap` is called.

/**
 * Watchdog interval. The watchdog counts ticks instead of reading the clock, so that a device waking from
 * sleep does not drop a healthy connection.
 */
const TICK_MS = 5_000;

/**
 * Limits in ticks: for signing in, before pinging an idle gateway, and before dropping a stalled connection.
 */
const SIGN_IN_TICKS = 3;
const PING_TICKS = 3;
const STALLED_TICKS = 6;

/** Number of bytes that indicates a transfer in progress, which may delay the reply to a ping. */
const PROGRESS_BYTES = 4_096;

/** Minimum upload rate that the watchdog tolerates. */
const UPLOAD_BYTES_PER_TICK = 5_000;

/** Time for the gateway to respond to a request it has received, and the margin added to a call's timeout. */
const RESPONSE_TIMEOUT_MS = 30_000;
const CALL_GRACE_MS = 5_000;

/** Time after the caller's timeout in which the gateway can still report the outcome. */
const DEADLINE_GRACE_MS = 500;

/** Time after the timeout of a lock or campaign that the gateway allows for the round trips to its group. */
const GROUP_GRACE_MS = 2_000;

/** Longest delay of `setTimeout`, which fires at once beyond it. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** Maximum message size, unless the gateway announces another. It closes the connection if this is exceeded. */
const MESSAGE_BYTES_MAX = 8 * 1024 * 1024;

/** Maximum size of a received message, which may come from a node with a higher limit than the gateway's. */
const RECEIVED_BYTES_MAX = 128 * 1024 * 1024;

/** Bounds of the reconnection delay, which doubles after each failed attempt. */
const BACKOFF_MIN_MS = 500;
const BACKOFF_MAX_MS = 30_000;

/** Maximum time that a request waits for the client to reconnect. */
const RECONNECT_WAIT_MS = 10_000;

/** Delay before an interrupted stream or lease request is repeated. */
const RETRY_DELAY_MS = 500;

/** Time to wait for the release of a lease, which otherwise expires. */
const RELEASE_TIMEOUT_MS = 2_000;

/** Handled messages are acknowledged after this many messages or this delay, whichever comes first. */
const ACK_BATCH = 100;
const ACK_DELAY_MS = 100;

/**
 * Close codes: the user was rejected or disconnected by an operator; another connection took over the
 * session.
 */
const REFUSED = 1008;
const REPLACED = 4001;

/**
 * Payload of a message, call or reply. Strings are sent as text, `Uint8Array`s as bytes, and all other values
 * as JSON.
 * @typedef {string | number | boolean | null | undefined | object | Uint8Array} Content
 */
/**
 * @typedef {object} Options
 * @property {string} [user]
 * @property {string} [password]
 * @property {new (address: URL) => {readyState: number, send(text: string): void, close(): void}} [WebSocket] WebSocket implementation, such as that of the `ws` package; defaults to the global one
 * @property {(gap: Gap) => unknown} [onGap] called when listeners may have missed messages; logs a warning by default
 */
/**
 * @typedef {object} Gap
 * @property {number | null} lost number of dropped messages, or null if the session was lost and the number is unknown
 * @property {string} [durable] name of the durable subscription that has the gap
 */
/**
 * @typedef {object} Message
 * @property {string} topic
 * @property {any} content a string, a `Uint8Array` or a parsed JSON value
 * @property {string} [contentType] media type, if it is not implied by the content
 * @property {Record<string, string>} headers
 * @property {boolean} isRetained whether it was published before the subscription was made
 * @property {number} [sequence] position in a durable subscription, which stays the same if the message is delivered again
 * @property {Date} [time] when a stored message was published
 * @property {boolean} [isTimeUncertain] whether `time` may be wrong
 */
/** @typedef {(message: Message) => unknown} Listener a message is acknowledged once the returned promise settles */
/**
 * @typedef {object} Call
 * @property {string} caller id of the calling node, or of the calling client's gateway
 * @property {string} [user] the calling client's user, as stated by `caller`; absent if a node calls for itself
 * @property {(content: Content) => Promise<void>} progress sends a part of a streamed reply, if the caller has asked for a stream
 * @property {number} timeoutMs the caller's timeout
 * @property {AbortSignal} signal aborted when the call is cancelled
 */
/** @typedef {(content: any, call: Call) => Content | Promise<Content>} Handler */
/** @typedef {'lww' | 'mv' | 'counter' | 'set' | 'map'} Kind */
/**
 * @typedef {object} Lease a held lock or leadership
 * @property {FencingToken} token for the protected resource, which should refuse a token below the highest that it has seen
 * @property {AbortSignal} signal aborted when the lease ends
 * @property {boolean} isHeld whether no other holder can have started; reads the clock, so it is also right after a pause
 */
/**
 * @typedef {object} LeaseOptions
 * @property {number} [ttlMs] time after which a failed holder is replaced: 1 to 60 s, and 10 s by default
 * @property {number} [timeoutMs] limit of the wait, which otherwise continues through outages; with 0, fails with `conflict` instead of waiting
 * @property {AbortSignal} [signal] cancels the wait
 */
/**
 * @typedef {object} Leader
 * @property {any} value
 * @property {FencingToken} token
 * @property {string} node id of the leading node, or of the leading client's gateway
 */
/**
 * @typedef {object} LogEntry
 * @property {number} offset
 * @property {any} content
 * @property {Date} appendedAt
 * @property {Message} [message] the topic, headers and time of publication, if the entry was captured
 */
/** @typedef {{id?: number, do: string, [field: string]: unknown}} Command */
/**
 * @typedef {object} Channel the part of a connection that shared state, logs, leases and streams use
 * @property {(command: Command, answerMs?: number, signal?: AbortSignal, deadline?: number) => Promise<any>} request
 * @property {() => number} newId
 * @property {(id: number) => void} cancel cancels a request, or closes the stream that it has opened
 * @property {() => AbortSignal} disconnection returns a signal that is aborted when the current connection ends
 * @property {() => boolean} isClosed whether `close` was called; throws the cause if the client has closed by itself
 */
/** @typedef {{resolve: (answer: any) => void, reject: (error: Error) => void, leftMs: number, sentBytes: number}} Waiting */
/** @typedef {{ids: Set<number>, isActive: boolean, pattern: string, group?: string, retained: boolean, listeners: Map<Listener, number>, onEnd: Map<Listener, (error: MaculaError) => unknown>}} Interest */

/** An error from the client or gateway. Match on `code`; the message is meant for humans. */
export class MaculaError extends Error {
  /** @param {{code: string, message: string, hint?: string, may_have_run?: boolean}} error */
  constructor({ code, message, hint, may_have_run: mayHaveRun = false }) {
    super(hint ? `${message} (${hint})` : message);
    this.name = 'MaculaError';
    this.code = code;
    /** Whether the call may have reached its handler, in which case a retry could run it twice. */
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
 * Returns the same key for all spellings of a pattern, because the gateway treats them as one subscription.
 * @param {string} pattern
 * @param {string} [group]
 */
function interestKey(pattern, group) {
  const escaped = (/** @type {string} */ text) =>
    [...new TextEncoder().encode(text)].map((byte) => `-_${byte.toString(16).padStart(2, '0')}`).join('');
  const segment = (/** @type {string} */ level) => {
    if (level === '+') return '*';
    return level === '#' ? level : level.replace(/-(?=_)|[^\w-]/gu, escaped) || '-_';
  };
  const text = String(pattern);
  const isMqtt = text === '+' || text.includes('/');
  return JSON.stringify([isMqtt ? text.split('/').map(segment).join('.') : text.replace(/[^\w.*#-]/gu, escaped), group]);
}

/**
 * Connects to a gateway. `address` is its `gateway.http` listener, such as `ws://127.0.0.1:8081`, or a
 * `wss://` URL for `gateway.http_tls`. Rejects if the gateway is unreachable or refuses the user.
 * @param {string | URL} address
 * @param {Options} [options]
 * @returns {Promise<Mesh>}
 */
export async function connect(address, options = {}) {
  const mesh = new Mesh(address, options);
  await mesh.opened;
  return mesh;
}

/** A connection to a mesh. Dispatches a `change` event whenever `state` changes. */
export class Mesh extends EventTarget {
  /** @type {'connecting' | 'open' | 'closed'} */
  state = 'connecting';
  /** @type {Error | null} the reason why the connection is not open */
  error = null;

  #address;
  #options;
  /** @type {WebSocket | null} */
  #socket = null;
  #session = '';
  #lastId = 0;
  /** Number of successful connections so far. */
  #connections = 0;
  #failures = 0;
  /** The gateway's reason for closing the last authenticated connection, if it gave one. */
  #closeReason = '';
  /** The runtime's error message for the last failed connection, if any. */
  #cause = '';
  /** @type {(() => void)[]} callbacks waiting for the next change of `state` */
  #waiting = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #reconnectTimer;
  /** @type {Watchdog | undefined} */
  #watchdog;
  /** Whether the session is new and may still lack subscriptions. */
  #mustSubscribe = false;
  /** Number of dropped messages already reported for this session. */
  #lostTotal = 0;
  /** The gateway's default call timeout. Gateways before 0.2 do not report it. */
  #callTimeoutMs = 60_000;
  #messageBytesMax = MESSAGE_BYTES_MAX;
  /** @type {Map<number, Waiting>} */
  #requests = new Map();
  /** @type {Map<string, Interest>} */
  #interests = new Map();
  /** @type {Map<string, DurableConsumer>} */
  #consumers = new Map();
  /** @type {Map<string, {handler: Handler, permits: Semaphore}>} */
  #procedures = new Map();
  /** @type {Map<number, AbortController>} */
  #calls = new Map();
  #acks = new AckTracker((number) => this.#send({ do: 'taken', number }));
  #disconnection = new AbortController();
  /** @type {Channel} */
  #channel = {
    request: (command, answerMs, signal, deadline) => this.#requestOnceOpen(command, answerMs, signal, deadline),
    newId: () => this.#newId(),
    cancel: (id) => this.#cancel(id),
    disconnection: () => this.#disconnection.signal,
    isClosed: () => {
      if (this.state === 'closed' && this.error) throw this.error;
      return this.state === 'closed';
    },
  };

  /**
   * @param {string | URL} address
   * @param {Options} options
   */
  constructor(address, options) {
    super();
    this.#address = socketAddress(address);
    this.#options = options;
    if (!(options.WebSocket ?? globalThis.WebSocket)) throw new TypeError('this runtime has no WebSocket: pass the one from the `ws` package as the `WebSocket` option');
    /** Settles when the first connection attempt succeeds or fails. */
    this.opened = this.#changed().then(() => {
      if (this.error) throw this.error;
    });
    this.opened.catch(() => {});
    this.#open();
  }

  /**
   * Subscribes `listener` to a topic or pattern, and returns a function that unsubscribes it. In a pattern,
   * `*` matches one segment and `#` any number.
   *
   * With `retained`, the retained values of matching topics are delivered first. With `group`, each message
   * goes to only one member of that queue group in the mesh. `onEnd` is called if the gateway ends the
   * subscription, for example because the user lost access. By default, the error is logged.
   *
   * With `durable`, the gateway stores messages under that name until the listener has returned, also while
   * the client is away. The listener gets one message at a time. If it throws, the subscription ends and the
   * message stays stored. Unsubscribing also leaves the messages stored: see `deleteDurable`.
   *
   * With a `filter` such as `json.amount > 10`, only matching messages arrive, one at a time. Unless it is
   * durable, such a subscription reports a gap after each reconnection.
   * @param {string} pattern
   * @param {Listener} listener
   * @param {{retained?: boolean, group?: string, durable?: string, filter?: string, onEnd?: (error: MaculaError) => unknown}} [options]
   * @returns {Promise<() => Promise<void>>}
   */
  async subscribe(pattern, listener, { retained = false, group, durable, filter, onEnd = (error) => console.error(error) } = {}) {
    if (typeof listener !== 'function') throw invalid('the listener must be a function');
    if (this.state === 'closed') throw this.error ?? unreachable('the connection was closed');
    if (durable !== undefined) {
      if (retained || group !== undefined) throw invalid('`durable` cannot be combined with `retained` or `group`');
      return this.#subscribeDurably(durable, { pattern, filter }, listener, onEnd);
    }
    if (filter !== undefined) {
      if (group !== undefined) throw invalid('`filter` cannot be combined with `group`');
      return this.#subscribeFiltered({ pattern, filter, retained }, listener, onEnd);
    }
    const key = interestKey(pattern, group);
    const earlier = this.#interests.get(key);
    const interest = earlier ?? { ids: new Set(), isActive: false, pattern, group, retained, listeners: new Map(), onEnd: new Map() };
    interest.onEnd.set(listener, onEnd);
    this.#interests.set(key, interest);
    const stop = async () => {
      interest.listeners.delete(listener);
      interest.onEnd.delete(listener);
      if (interest.listeners.size || this.#interests.get(key) !== interest) return;
      this.#interests.delete(key);
      if (this.state === 'open') await this.#request({ do: 'unsubscribe', pattern, group });
    };
    if (interest.isActive && !retained) {
      interest.listeners.set(listener, Infinity);
      return stop;
    }
    try {
      await this.#retry(() => this.#sendSubscribe(interest, retained, listener));
    } catch (error) {
      interest.listeners.delete(listener);
      interest.onEnd.delete(listener);
      if (!interest.listeners.size && this.#interests.get(key) === interest) this.#interests.delete(key);
      throw error;
    }
    return stop;
  }

  /**
   * Deletes a durable subscription of this user, with its stored messages.
   * @param {string} name
   * @returns {Promise<boolean>} whether it existed
   */
  async deleteDurable(name) {
    await this.#waitUntilOpen();
    const consumer = this.#consumers.get(name);
    if (consumer) this.#detach(consumer);
    return (await this.#request({ do: 'delete', durable: name })).was_there;
  }

  /**
   * Publishes a message. With `retained`, future subscribers also receive it, for `lifetimeMs` if that is
   * set. With `acknowledged`, waits until all subscribers have acknowledged it.
   * @param {string} topic
   * @param {Content} [content]
   * @param {{retained?: boolean, lifetimeMs?: number, acknowledged?: boolean, headers?: Record<string, string>, contentType?: string}} [options]
   * @returns {Promise<{reached: number, missed: number, queued: number}>} the number of recipients, of those that missed it, and (with `acknowledged`) of those for which it waits in the gateway's outbox
   */
  async publish(topic, content, { retained, lifetimeMs, acknowledged, headers, contentType } = {}) {
    checkDuration('lifetimeMs', lifetimeMs);
    await this.#waitUntilOpen();
    const fields = { retain: retained, for_ms: lifetimeMs, acknowledged, headers, content_type: contentType };
    return this.#request({ do: 'publish', topic, ...encode(content), ...fields });
  }

  /**
   * Calls a procedure and returns its result. Aborting `signal` cancels the call. `node` selects the provider
   * by its name or id.
   * @param {string} procedure
   * @param {Content} [content]
   * @param {{timeoutMs?: number, idempotent?: boolean, node?: string, signal?: AbortSignal}} [options]
   * @returns {Promise<any>}
   */
  async call(procedure, content, { timeoutMs, idempotent, node, signal } = {}) {
    checkDuration('timeoutMs', timeoutMs);
    const command = { do: 'call', procedure, ...encode(content), timeout_ms: timeoutMs, idempotent, node };
    return decode(await this.#requestOnceOpen(command, (timeoutMs ?? this.#callTimeoutMs) + CALL_GRACE_MS, signal, deadlineAfter(timeoutMs)));
  }

  /**
   * Calls a procedure, and yields each part of its reply, including the result unless that is empty or null.
   * `timeoutMs` applies to the whole call. Leaving the iteration cancels it.
   * @param {string} procedure
   * @param {Content} [content]
   * @param {{timeoutMs?: number, node?: string, signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<any, void>}
   */
  async *callStream(procedure, content, { timeoutMs = 60_000, node, signal } = {}) {
    checkDuration('timeoutMs', timeoutMs);
    for await (const part of stream(this.#channel, { do: 'call_stream', procedure, ...encode(content), timeout_ms: timeoutMs, node }, signal)) {
      if (!part.last || (part.payload ?? '') !== '') yield decode(part);
    }
  }

  /**
   * Returns a shared object, or the field at `path` of a map. `kind` selects among those with the same name.
   * @param {string} name
   * @param {string | string[]} [path]
   * @param {{kind?: Kind}} [options]
   */
  shared(name, path = [], { kind } = {}) {
    return new SharedState(this.#channel, { name, path: [path].flat(), kind });
  }

  /** Returns a log, which its first entry creates. @param {string} name */
  log(name) {
    return new Log(this.#channel, name);
  }

  /** Returns an election to campaign in or to observe. @param {string} name */
  election(name) {
    return new Election(this.#channel, name);
  }

  /**
   * Holds a lock while `work` runs, and returns its result. If the lock is lost, `lease.signal` is aborted
   * before another holder can start, and the promise rejects with `lease_lost` once `work` has ended.
   * @template T
   * @param {string} name
   * @param {(lease: Lease) => T | Promise<T>} work
   * @param {LeaseOptions & {shared?: boolean}} [options]
   * @returns {Promise<T>}
   */
  lock(name, work, { shared, ...options } = {}) {
    return hold(this.#channel, { do: 'lock', name, shared }, work, options);
  }

  /**
   * Registers a handler for a procedure, and returns a function that unregisters it. Errors thrown by
   * `handler` are returned to the caller. `concurrency` limits the number of simultaneous calls; further
   * calls are queued.
   * @param {string} procedure
   * @param {Handler} handler
   * @param {{concurrency?: number}} [options]
   * @returns {Promise<() => Promise<void>>}
   */
  async serve(procedure, handler, { concurrency } = {}) {
    if (typeof handler !== 'function') throw invalid('the handler must be a function');
    if (concurrency !== undefined && !(concurrency > 0)) throw invalid('`concurrency` must be 1 or more');
    await this.#waitUntilOpen();
    if (this.#procedures.has(procedure)) throw new MaculaError({ code: 'conflict', message: `${procedure} is already being served` });
    const served = { handler, permits: new Semaphore(concurrency) };
    this.#procedures.set(procedure, served);
    try {
      await this.#retry(() => this.#request({ do: 'serve', procedure }), () => this.#connections);
    } catch (error) {
      this.#procedures.delete(procedure);
      throw error;
    }
    return async () => {
      if (this.#procedures.get(procedure) !== served) return;
      this.#procedures.delete(procedure);
      if (this.state === 'open') await this.#request({ do: 'unserve', procedure });
    };
  }

  /** Closes the connection, ending all subscriptions, procedures and pending requests. */
  close() {
    this.#end(null);
  }

  /**
   * @param {{pattern: string, filter: string, retained: boolean}} selection
   * @param {Listener} listener
   * @param {(error: MaculaError) => unknown} onEnd
   * @returns {Promise<() => Promise<void>>}
   */
  async #subscribeFiltered(selection, listener, onEnd) {
    await this.#waitUntilOpen();
    const stopped = new AbortController();
    return new Promise((resolve, reject) => {
      let isActive = false;
      const onOpen = () => {
        if (isActive) this.#reportGap(null);
        isActive = true;
        resolve(async () => stopped.abort());
      };
      const deliver = async () => {
        for await (const message of follow(this.#channel, { do: 'subscribe_filtered', ...selection }, stopped.signal, onOpen)) {
          if (message.lost) this.#reportGap(message.lost);
          await notify(listener, readMessage(message));
        }
        reject(unreachable('the connection was closed'));
      };
      deliver().catch((error) => {
        if (!isActive) reject(error);
        else if (!stopped.signal.aborted) notify(onEnd, error);
      });
    });
  }

  /**
   * @param {string} name
   * @param {{pattern: string, filter?: string}} selection
   * @param {Listener} listener
   * @param {(error: MaculaError) => unknown} onEnd
   */
  async #subscribeDurably(name, selection, listener, onEnd) {
    if (this.#consumers.has(name)) throw new MaculaError({ code: 'conflict', message: `${name} is already being consumed` });
    const acks = new AckTracker((sequence) => this.#send({ do: 'acknowledge', durable: name, sequence }));
    const consumer = new DurableConsumer(name, selection, listener, acks, (error) => {
      if (this.#detach(consumer)) notify(onEnd, error);
    });
    this.#consumers.set(name, consumer);
    try {
      await this.#retry(() => this.#attach(consumer));
    } catch (error) {
      this.#detach(consumer);
      throw error;
    }
    consumer.isActive = true;
    return async () => {
      // The reply proves that the gateway has the last acknowledgement.
      if (this.#detach(consumer) && this.state === 'open') await this.#request({ do: 'ping' });
    };
  }

  /**
   * Subscribes after the last handled message, and reports a gap if the subscription had to be created again.
   * @param {DurableConsumer} consumer
   * @returns {Promise<void>}
   */
  async #attach(consumer) {
    const { name, selection, acks } = consumer;
    if (this.#consumers.get(name) !== consumer) return;
    const after = acks.upTo;
    consumer.id = this.#newId();
    try {
      const { resumed } = await this.#request({ id: consumer.id, do: 'subscribe', ...selection, durable: name, after });
      if (!resumed && consumer.isActive) this.#reportGap(null, name);
    } catch (error) {
      if (!after || !(error instanceof MaculaError) || error.code !== 'not_found') throw error;
      acks.reset();
      await this.#attach(consumer);
    }
  }

  /**
   * Acknowledges the handled messages and stops a consumer. Returns false if it had already stopped.
   * @param {DurableConsumer} consumer
   */
  #detach(consumer) {
    if (this.#consumers.get(consumer.name) !== consumer) return false;
    this.#consumers.delete(consumer.name);
    consumer.stop();
    this.#send({ do: 'unsubscribe', durable: consumer.name });
    return true;
  }

  /** @param {number} id the id of a subscribe request */
  #consumerOf(id) {
    return [...this.#consumers.values()].find((consumer) => consumer.id === id);
  }

  #open() {
    this.#cause = '';
    /** @type {WebSocket} */
    let socket;
    try {
      socket = /** @type {WebSocket} */ (new (this.#options.WebSocket ?? globalThis.WebSocket)(this.#address));
    } catch (error) {
      this.#cause = describe(error);
      return this.#lost(0, '');
    }
    this.#socket = socket;
    this.#disconnection = new AbortController();
    socket.binaryType = 'arraybuffer';
    const isCurrent = () => this.#socket === socket;
    const watchdog = new Watchdog({
      isWaiting: () => [...this.#requests.values()].some(({ leftMs }) => leftMs < Infinity),
      ping: () => this.#ping(),
      giveUp: () => this.#drop(`${this.#address.host} is not responding`),
    });
    this.#watchdog = watchdog;
    // Large messages arrive as binary fragments, followed by a final text fragment.
    const decoder = new TextDecoder('utf-8', { ignoreBOM: true });
    let beginning = '';
    socket.onopen = () => this.#signIn().catch((error) => isCurrent() && this.#refused(error));
    socket.onmessage = ({ data }) => {
      if (!isCurrent()) return;
      try {
        const part = typeof data === 'string' ? data : decoder.decode(data);
        watchdog.received(part.length);
        const text = beginning + part;
        beginning = typeof data === 'string' ? '' : text;
        watchdog.isDownloading = beginning !== '';
        if (text.length > RECEIVED_BYTES_MAX) throw new Error('received an oversized message');
        if (typeof data === 'string') this.#receive(JSON.parse(text));
      } catch (error) {
        this.#drop(`${this.#address.host} does not speak the gateway protocol: ${describe(error)}`);
      }
    };
    socket.onclose = ({ code, reason }) => isCurrent() && this.#lost(code, reason);
    socket.onerror = (event) => {
      if (!isCurrent()) return;
      this.#cause = /** @type {any} */ (event).message ?? '';
      // Some Node.js versions emit no `close` event after a failed connection attempt.
      if (socket.readyState === 0) this.#drop('');
    };
  }

  /** Signs in, then resumes the session or restores subscriptions, and registers procedures again. */
  async #signIn() {
    const { user, password } = this.#options;
    const resume = this.#session ? { session: this.#session, after: this.#acks.upTo } : undefined;
    const welcome = await this.#request({ do: 'hello', user, password, confirm: true, resume });
    if (typeof welcome?.session !== 'string') throw unreachable(`${this.#address.host} does not speak the gateway protocol`);
    this.#watchdog?.signedIn();
    this.#session = welcome.session;
    this.#callTimeoutMs = welcome.call_timeout_ms ?? this.#callTimeoutMs;
    this.#messageBytesMax = welcome.message_bytes_max ?? MESSAGE_BYTES_MAX;
    if (!welcome.resumed) {
      this.#acks.reset();
      this.#lostTotal = 0;
      this.#mustSubscribe = true;
      for (const { ids } of this.#interests.values()) ids.clear();
    }
    this.#noteLostTotal(welcome.lost_total ?? 0);
    const hasGap = this.#mustSubscribe && this.#interests.size > 0;
    for (const interest of hasGap ? this.#interests.values() : []) {
      // A pending `subscribe` call retries by itself, and reports any refusal to its caller.
      if (!interest.isActive) continue;
      await this.#restore(this.#sendSubscribe(interest, interest.retained), (error) => this.#withdraw(interest, error));
    }
    this.#mustSubscribe = false;
    if (hasGap && resume) this.#reportGap(null);
    for (const consumer of this.#consumers.values()) {
      if (consumer.isActive) await this.#restore(this.#attach(consumer), consumer.fail);
    }
    for (const procedure of this.#procedures.keys()) await this.#restore(this.#request({ do: 'serve', procedure }));
    this.#failures = 0;
    this.#connections++;
    this.#change('open', null);
  }

  /** @param {number} total number of messages dropped since the session began */
  #noteLostTotal(total) {
    if (total <= this.#lostTotal) return;
    const lost = total - this.#lostTotal;
    this.#lostTotal = total;
    this.#reportGap(lost);
  }

  /**
   * @param {number | null} lost
   * @param {string} [durable]
   */
  #reportGap(lost, durable) {
    const warn = () => console.warn(lost ? `macula: ${lost} messages were dropped` : 'macula: the session was lost, and messages may be missing');
    notify(this.#options.onGap ?? warn, durable ? { lost, durable } : { lost });
  }

  /**
   * Pings the gateway and advances request timeouts. The reply proves that the gateway has received all
   * earlier requests and that no response is still in transit. Only completed pings count towards a timeout,
   * so requests do not expire on a slow connection.
   */
  async #ping() {
    const earlier = [...this.#requests];
    await this.#request({ do: 'ping' }, Infinity);
    for (const [id, waiting] of earlier) {
      if (waiting.leftMs > 0) waiting.leftMs -= TICK_MS;
      else this.#settle(id)?.reject(new MaculaError({ code: 'timeout', message: 'the gateway did not respond to the request', may_have_run: true }));
    }
  }

  /**
   * Awaits a request made while restoring a session. A refusal goes to `onRefusal` instead of being thrown,
   * so that one revoked permission does not block the rest.
   * @param {Promise<unknown>} request
   * @param {(error: MaculaError) => unknown} [onRefusal]
   */
  async #restore(request, onRefusal = (error) => console.error(error)) {
    try {
      await request;
    } catch (error) {
      if (!(error instanceof MaculaError) || isTemporary(error, 'overloaded')) throw error;
      onRefusal(error);
    }
  }

  /**
   * Removes a subscription that the gateway ended or refused to restore, and calls its `onEnd` callbacks.
   * @param {Interest} interest
   * @param {MaculaError} error
   */
  #withdraw(interest, error) {
    this.#interests.delete(interestKey(interest.pattern, interest.group));
    for (const onEnd of interest.onEnd.values()) notify(onEnd, error);
  }

  /**
   * Sends a subscribe request under a new id, which the gateway includes in each message. The id routes
   * retained values only to the listeners that requested them.
   * @param {Interest} interest
   * @param {boolean} retained
   * @param {Listener} [listener]
   */
  async #sendSubscribe(interest, retained, listener) {
    const id = this.#newId();
    if (listener) interest.listeners.set(listener, id);
    else for (const known of interest.listeners.keys()) interest.listeners.set(known, id);
    // Keep the old ids, because queued and in-flight messages still carry them.
    interest.ids.add(id);
    interest.retained ||= retained;
    await this.#request({ id, do: 'subscribe', pattern: interest.pattern, group: interest.group, retained });
    interest.isActive = true;
  }

  /** @param {Error} error the reason why signing in failed */
  #refused(error) {
    if (!this.#session) return this.#end(error);
    if (this.#closeReason && error instanceof MaculaError && error.code === 'forbidden') {
      // The credentials were revoked, so do not retry.
      const revoked = new MaculaError({ code: 'forbidden', message: this.#closeReason });
      for (const interest of [...this.#interests.values()]) this.#withdraw(interest, revoked);
      for (const consumer of [...this.#consumers.values()]) consumer.fail(revoked);
      return this.#end(revoked);
    }
    this.#socket?.close();
    this.error = error;
  }

  /** Drops the connection without waiting for the close handshake. @param {string} reason */
  #drop(reason) {
    const socket = this.#socket;
    this.#lost(0, reason);
    // With the `ws` package, `close` would keep Node.js running until the peer responds.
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
    this.#disconnection.abort();
    // Do not retry if the session was taken over, or if the first attempt failed (wrong address or password).
    if (code === REPLACED || !this.#session) return this.#end(error);
    const wasOpen = this.state === 'open';
    if (wasOpen) this.#closeReason = code === REFUSED ? reason : '';
    // Retry promptly to detect revoked credentials, but back off after an operator disconnected the client.
    const mustWait = code === REFUSED && (!wasOpen || reason === 'signed out');
    const pause = mustWait ? BACKOFF_MAX_MS : Math.min(BACKOFF_MIN_MS * 2 ** this.#failures++, BACKOFF_MAX_MS);
    // Add jitter, so that clients do not all reconnect at once after a gateway restart.
    this.#reconnectTimer = setTimeout(() => this.#open(), pause * (0.75 + Math.random() / 2));
    // Notify last, because an event listener may call `close`.
    this.#change('connecting', error);
  }

  /** @param {Error | null} error */
  #end(error) {
    for (const consumer of [...this.#consumers.values()]) this.#detach(consumer);
    const socket = this.#socket;
    this.#socket = null;
    clearTimeout(this.#reconnectTimer);
    this.#watchdog?.stop();
    this.#acks.stop();
    for (const { reject } of this.#requests.values()) reject(error ?? unreachable('the connection was closed', true));
    this.#requests.clear();
    for (const call of this.#calls.values()) call.abort();
    this.#disconnection.abort();
    socket?.close();
    this.#change('closed', error);
  }

  /** @param {any} received */
  #receive(received) {
    const { id, ok, error, message, call, cancelled, lost, total, unsubscribed, durable, gap } = received;
    if (message) this.#deliver(message);
    else if (durable) this.#consumerOf(durable.subscription)?.deliver(durable);
    else if (gap) {
      const consumer = this.#consumerOf(gap.subscription);
      consumer?.enqueue(() => this.#reportGap(gap.lost, consumer.name));
    } else if (call) this.#answer(call);
    else if (cancelled) this.#calls.get(cancelled)?.abort();
    else if (lost && total) this.#noteLostTotal(total);
    else if (lost) this.#reportGap(lost);
    else if (unsubscribed) {
      const interest = [...this.#interests.values()].find(({ ids }) => ids.has(unsubscribed.subscription));
      if (interest) this.#withdraw(interest, new MaculaError(unsubscribed.error));
      else this.#consumerOf(unsubscribed.subscription)?.fail(new MaculaError(unsubscribed.error));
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
    const { number, subscriptions } = message;
    const handled = this.#acks.begin(number);
    if (!handled) return;
    const given = readMessage(message);
    const listeners = [...this.#interests.values()].flatMap(({ ids, listeners }) => {
      if (!subscriptions.some((/** @type {number} */ id) => ids.has(id))) return [];
      return [...listeners].filter(([, asked]) => !given.isRetained || subscriptions.includes(asked)).map(([listener]) => listener);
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
      // Encoding is inside the `try`, because an unserializable result is also a handler error.
      answer = written(encode(await this.#handle(call, stopped.signal)));
    } catch (error) {
      answer = written({ error: describe(error) });
    }
    if (this.#calls.get(number) === stopped) this.#calls.delete(number);
    if (!stopped.signal.aborted) this.#sendText(answer);
  }

  /**
   * @param {any} call
   * @param {AbortSignal} signal
   */
  async #handle(call, signal) {
    const { procedure, caller, user, timeout_ms: timeoutMs } = call;
    const progress = async (/** @type {Content} */ part) => {
      signal.throwIfAborted();
      await this.#request({ do: 'progress', call: call.number, ...encode(part) }, Infinity);
    };
    const served = this.#procedures.get(procedure);
    if (!served) throw new Error(`${procedure} is not served here`);
    await served.permits.acquire();
    try {
      signal.throwIfAborted();
      return await served.handler(decode(call), { caller, user, progress, timeoutMs, signal });
    } finally {
      served.permits.release();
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

  /** @param {number} id */
  #cancel(id) {
    if (this.state === 'open') this.#send({ do: 'cancel', id });
  }

  /**
   * @param {Command} command
   * @param {number} [answerMs]
   * @param {AbortSignal} [signal] cancels the request
   * @param {number} [deadline] end of the caller's timeout
   */
  async #requestOnceOpen(command, answerMs, signal, deadline = Infinity) {
    await this.#waitUntilOpen(signal, deadline);
    signal?.throwIfAborted();
    const id = command.id ?? this.#newId();
    const cancel = () => {
      this.#cancel(id);
      this.#settle(id)?.reject(signal?.reason);
    };
    signal?.addEventListener('abort', cancel);
    const stopTimer = this.#expire(id, deadline);
    try {
      return await this.#request({ ...command, id }, answerMs);
    } finally {
      signal?.removeEventListener('abort', cancel);
      stopTimer();
    }
  }

  /**
   * Fails a request after its deadline, unless a large message is in transit. Returns a function that prevents this.
   * @param {number} id
   * @param {number} deadline
   */
  #expire(id, deadline) {
    const leftMs = Math.max(deadline - performance.now(), 0);
    if (leftMs > TIMER_MAX_MS) return () => {};
    // A separate wait lets the response be read even if the event loop was blocked beyond the deadline.
    const linger = () => {
      timer = setTimeout(check, DEADLINE_GRACE_MS);
    };
    const check = () => {
      if (this.#watchdog?.isTransferring(this.#requests.get(id)?.sentBytes ?? 0)) return linger();
      this.#cancel(id);
      this.#settle(id)?.reject(new MaculaError({ code: 'timeout', message: 'the gateway did not respond within the timeout', may_have_run: true }));
    };
    let timer = setTimeout(linger, leftMs);
    return () => clearTimeout(timer);
  }

  /**
   * @param {Command} request
   * @param {number} [answerMs] time allowed for the gateway to respond
   * @returns {Promise<any>}
   */
  #request(request, answerMs = RESPONSE_TIMEOUT_MS) {
    const id = request.id ?? this.#newId();
    const text = serialize({ ...request, id }, this.#messageBytesMax);
    return new Promise((resolve, reject) => {
      if (this.#sendText(text)) this.#requests.set(id, { resolve, reject, leftMs: answerMs, sentBytes: this.#watchdog?.sentBytes ?? 0 });
      else reject(unreachable('not connected'));
    });
  }

  /** @param {object} message */
  #send(message) {
    return this.#sendText(JSON.stringify(message));
  }

  /** @param {string} text */
  #sendText(text) {
    if (this.#socket?.readyState !== 1) return false;
    this.#socket.send(text);
    this.#watchdog?.sent(text.length);
    return true;
  }

  /** Waits until the client has reconnected, and throws if it does not. @param {AbortSignal} [signal] */
  async #waitUntilOpen(signal, deadline = Infinity) {
    const until = Math.min(performance.now() + RECONNECT_WAIT_MS, deadline + DEADLINE_GRACE_MS);
    // A closing socket changes `readyState` before its `close` event fires.
    const isReconnecting = () => this.state === 'connecting' || (this.state === 'open' && this.#socket?.readyState !== 1);
    while (isReconnecting() && performance.now() < until) {
      signal?.throwIfAborted();
      await this.#changed(until - performance.now(), signal);
    }
    if (this.state !== 'open') throw this.error ?? unreachable('the connection was closed');
  }

  /**
   * Runs `attempt`, making up to 5 attempts if the connection breaks before the response. Stops early if
   * `generation` changes, which means that the reconnection already repeated the request.
   * @param {() => Promise<unknown>} attempt
   * @param {() => number} [generation]
   */
  async #retry(attempt, generation = () => 0) {
    for (let tries = 1, before = -1; before === -1 || generation() === before; tries++) {
      await this.#waitUntilOpen();
      before = generation();
      try {
        return void (await attempt());
      } catch (error) {
        if (!(error instanceof MaculaError) || error.code !== 'unreachable' || tries === 5) throw error;
      }
      await this.#waitUntilOpen();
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

/** A shared object, or a field of a map. Its first change creates it and determines its kind. */
export class SharedState {
  #channel;
  #location;

  /**
   * @param {Channel} channel
   * @param {{name: string, path: string[], kind?: Kind}} location
   */
  constructor(channel, location) {
    this.#channel = channel;
    this.#location = location;
  }

  /**
   * Returns a register's value, a counter's number, a set's array or a map's object, or `undefined` if there
   * is none. An `mv` register gives the array of its concurrent values.
   * @returns {Promise<any>}
   */
  async get() {
    return readObject((await this.#channel.request({ do: 'get_state', ...this.#location })).object);
  }

  /**
   * Writes a register, which expires after `lifetimeMs` if that is set.
   * @param {Content} value
   * @param {{lifetimeMs?: number}} [options]
   */
  async set(value, { lifetimeMs } = {}) {
    checkDuration('lifetimeMs', lifetimeMs);
    await this.#change('set', value, lifetimeMs);
  }

  /**
   * Adds to a counter, and returns its value as the gateway sees it.
   * @returns {Promise<number>}
   */
  async increment(by = 1) {
    return (await this.#change('incr', by)).count;
  }

  /** Adds an element to a set. @param {Content} element */
  async add(element) {
    await this.#change('add', element);
  }

  /** Removes an element from a set. @param {Content} element */
  async remove(element) {
    await this.#change('remove', element);
  }

  /**
   * Deletes the object or field.
   * @returns {Promise<boolean>} whether it existed
   */
  async delete() {
    return (await this.#channel.request({ do: 'delete_state', ...this.#location })).was_there;
  }

  /**
   * Yields the value now, after each change and after a reconnection. Quick changes may be merged.
   * @param {{signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<any, void>}
   */
  async *watch({ signal } = {}) {
    for await (const found of follow(this.#channel, { do: 'watch_state', ...this.#location }, signal)) yield readObject(found);
  }

  /**
   * @param {string} change
   * @param {Content} value
   * @param {number} [lifetimeMs]
   */
  #change(change, value, lifetimeMs) {
    return this.#channel.request({ do: 'change_state', ...this.#location, change, ...encodeValue(value), for_ms: lifetimeMs });
  }
}

/** A log, whose entries are in the same order for all readers. */
export class Log {
  #channel;
  #name;

  /**
   * @param {Channel} channel
   * @param {string} name
   */
  constructor(channel, name) {
    this.#channel = channel;
    this.#name = name;
  }

  /**
   * Appends an entry. Fails with `conflict` if the log has seen a newer `token`.
   * @param {Content} content
   * @param {{token?: FencingToken}} [options]
   * @returns {Promise<number>} its offset
   */
  async append(content, { token } = {}) {
    return (await this.#channel.request({ do: 'append', name: this.#name, token, ...encodeValue(content) })).offset;
  }

  /**
   * Yields the existing entries from the offset `from` on.
   * @returns {AsyncGenerator<LogEntry, void>}
   */
  async *read(from = 0) {
    for await (const entry of this.#pages(from, {})) yield readEntry(entry);
  }

  /**
   * Yields the captured messages that were published from `since` to before `until`, in their order of arrival.
   * @param {string} [pattern]
   * @param {{since?: Date | string | number, until?: Date | string | number}} [options] dates, ages such as `2h`, or Unix times
   * @returns {AsyncGenerator<Message, void>}
   */
  async *history(pattern = '#', { since, until } = {}) {
    // As a number, an early date would be taken for seconds.
    const format = (/** @type {typeof since} */ time) => (time instanceof Date ? time.toISOString() : time?.toString());
    const query = { pattern, since: format(since), until: format(until) };
    for await (const entry of this.#pages(0, query)) yield readMessage(entry);
  }

  /**
   * Yields existing and new entries from the offset `from` on, also across reconnections.
   * @param {number} [from]
   * @param {{signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<LogEntry, void>}
   */
  async *tail(from = 0, { signal } = {}) {
    const command = { do: 'tail_log', name: this.#name, from };
    for await (const entry of follow(this.#channel, command, signal)) {
      command.from = entry.offset + 1;
      yield readEntry(entry);
    }
  }

  /**
   * @param {number} from
   * @param {object} query
   */
  async *#pages(from, query) {
    for (let next = from, end = Infinity; next < end; ) {
      const page = await this.#channel.request({ do: 'read_log', name: this.#name, from: next, ...query });
      // Unlike entries, messages have no offsets that would reveal a gap.
      if ('pattern' in query && end < Infinity && (page.first > next || page.end < end)) {
        throw new MaculaError({ code: 'not_found', message: 'entries were deleted before they could be read' });
      }
      // A fast writer must not keep the iteration running.
      [next, end] = [page.next, Math.min(end, page.end)];
      yield* page.entries;
    }
  }
}

/** An election, in which the candidates form a queue and the first one leads. */
export class Election {
  #channel;
  #name;

  /**
   * @param {Channel} channel
   * @param {string} name
   */
  constructor(channel, name) {
    this.#channel = channel;
    this.#name = name;
  }

  /**
   * Runs `work` once this client leads, and then resigns. Observers see `value`. Otherwise like `Mesh.lock`.
   * @template T
   * @param {Content} value
   * @param {(lease: Lease) => T | Promise<T>} work
   * @param {LeaseOptions} [options]
   * @returns {Promise<T>}
   */
  async campaign(value, work, options = {}) {
    return hold(this.#channel, { do: 'campaign', name: this.#name, ...encodeValue(value) }, work, options);
  }

  /**
   * Yields the leader now, after each change and after a reconnection.
   * @param {{signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<Leader | null, void>}
   */
  async *observe({ signal } = {}) {
    for await (const leader of follow(this.#channel, { do: 'observe', name: this.#name }, signal)) {
      yield leader && { value: decodeValue(leader), token: new FencingToken(leader.token), node: leader.node };
    }
  }
}

/** A number that is larger for each later holder. Compare tokens with `<` and `>`, and store them as strings. */
export class FencingToken {
  /** @param {string} text */
  constructor(text) {
    const [epoch, position] = text.split('.');
    this.epoch = BigInt(epoch);
    this.position = BigInt(position);
  }

  valueOf() {
    return (this.epoch << 64n) + this.position;
  }

  toString() {
    return `${this.epoch}.${this.position}`;
  }

  toJSON() {
    return this.toString();
  }
}

/** Renews a granted lease, and aborts its signal when it lapses or the connection ends. */
class RenewedLease {
  #channel;
  #id;
  #name;
  #disconnection;
  #ended = new AbortController();
  #remainingMs = () => 0;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  signal = this.#ended.signal;

  /**
   * @param {Channel} channel
   * @param {number} id the request that was granted
   * @param {unknown} name
   * @param {string} token
   */
  constructor(channel, id, name, token) {
    this.#channel = channel;
    this.#id = id;
    this.#name = name;
    this.#disconnection = channel.disconnection();
    this.token = new FencingToken(token);
  }

  get isHeld() {
    if (this.#remainingMs() <= 0 || this.#disconnection.aborted) this.#end();
    return !this.signal.aborted;
  }

  /** @param {number} deadline */
  async start(deadline) {
    this.#extend(await this.#renew(deadline));
    if (!this.isHeld) throw new MaculaError({ code: 'timeout', message: 'the lease expired before it arrived' });
    this.#disconnection.addEventListener('abort', this.#end);
    this.#renewUntilLost();
  }

  async release() {
    // An unresponsive gateway must not delay the news of a loss.
    if (!this.isHeld) return this.#channel.cancel(this.#id);
    this.#end();
    await this.#channel.request({ do: 'release', lease: this.#id }, undefined, AbortSignal.timeout(RELEASE_TIMEOUT_MS)).catch(() => {});
  }

  /** Returns the new countdown. It starts before the request, and so ends before the group's. */
  async #renew(deadline = Infinity) {
    // The monotonic clock may stop while the machine sleeps, and the wall clock may be set back.
    const [monotonic, wall] = [performance.now(), Date.now()];
    const { valid_ms: validMs } = await this.#channel.request({ do: 'renew', lease: this.#id }, undefined, this.signal, deadline);
    return () => validMs - Math.max(performance.now() - monotonic, Date.now() - wall);
  }

  /** @param {() => number} remainingMs */
  #extend(remainingMs) {
    this.#remainingMs = remainingMs;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(this.#end, remainingMs());
  }

  async #renewUntilLost() {
    while (this.isHeld) {
      try {
        await sleep(Math.max(this.#remainingMs() / 3, 50), this.signal);
        const remainingMs = await this.#renew();
        // A lease that has lapsed stays lost.
        if (this.isHeld) this.#extend(remainingMs);
      } catch (error) {
        if (!isTemporary(error, 'overloaded')) this.#end();
      }
    }
  }

  #end = () => {
    clearTimeout(this.#timer);
    this.#disconnection.removeEventListener('abort', this.#end);
    this.#ended.abort(new MaculaError({ code: 'lease_lost', message: `the lease on ${this.#name} has ended` }));
  };
}

/**
 * Runs `work` under a lease, and fails with `lease_lost` if that ends first.
 * @template T
 * @param {Channel} channel
 * @param {Command} command
 * @param {(lease: Lease) => T | Promise<T>} work
 * @param {LeaseOptions} options
 */
async function hold(channel, command, work, { ttlMs, timeoutMs, signal }) {
  if (typeof work !== 'function') throw invalid('the work must be a function');
  checkDuration('ttlMs', ttlMs);
  checkDuration('timeoutMs', timeoutMs);
  const lease = await acquire(channel, { ...command, ttl_ms: ttlMs, wait_ms: timeoutMs }, signal);
  try {
    const result = await work(lease);
    if (!lease.isHeld) throw lease.signal.reason;
    return result;
  } catch (error) {
    // Node.js wraps the reason of a signal.
    throw !lease.isHeld && error instanceof Error && error.name === 'AbortError' ? lease.signal.reason : error;
  } finally {
    await lease.release();
  }
}

/**
 * @param {Channel} channel
 * @param {Command} command
 * @param {AbortSignal} [signal]
 */
async function acquire(channel, command, signal) {
  const deadline = deadlineAfter(command.wait_ms) + GROUP_GRACE_MS;
  for (;;) {
    const id = channel.newId();
    let isGranted = false;
    try {
      const { token } = await channel.request({ ...command, id }, Infinity, signal, deadline);
      isGranted = true;
      const lease = new RenewedLease(channel, id, command.name, token);
      await lease.start(deadline);
      return lease;
    } catch (error) {
      // Once the lease may have been renewed, a mere `cancel` would leave it to expire.
      if (isGranted) channel.request({ do: 'release', lease: id }, undefined, AbortSignal.timeout(RELEASE_TIMEOUT_MS)).catch(() => {});
      else channel.cancel(id);
      // The place in the queue or the grant may have been lost in an outage.
      if (command.wait_ms !== undefined || !isTemporary(error, 'conflict', 'not_found') || channel.isClosed()) throw error;
    }
    await sleep(RETRY_DELAY_MS, signal);
  }
}

/**
 * Yields the items of a stream, and fails with `unreachable` if the connection breaks.
 * @param {Channel} channel
 * @param {Command} command
 * @param {AbortSignal} [signal]
 * @param {() => void} [onOpen]
 * @returns {AsyncGenerator<any, void>}
 */
async function* stream(channel, command, signal, onOpen) {
  const deadline = deadlineAfter(command.timeout_ms);
  const id = channel.newId();
  try {
    await channel.request({ ...command, id }, Infinity, signal, deadline);
    const disconnection = channel.disconnection();
    onOpen?.();
    for (;;) {
      const { items } = await channel.request({ do: 'next', stream: id }, Infinity, signal, deadline).catch((error) => {
        throw disconnection.aborted && error?.code === 'not_found' ? unreachable('the connection was lost', true) : error;
      });
      if (!items.length) return;
      for (const item of items) {
        signal?.throwIfAborted();
        yield item;
      }
    }
  } finally {
    channel.cancel(id);
  }
}

/**
 * Like `stream`, but opens the stream again after an outage, with the current fields of `command`.
 * @param {Channel} channel
 * @param {Command} command
 * @param {AbortSignal} [signal]
 * @param {() => void} [onOpen]
 */
async function* follow(channel, command, signal, onOpen) {
  for (;;) {
    try {
      yield* stream(channel, command, signal, onOpen);
    } catch (error) {
      if (!isTemporary(error)) throw error;
    }
    if (channel.isClosed()) return;
    await sleep(RETRY_DELAY_MS, signal);
  }
}

/** Returns the monotonic time at which a timeout ends. @param {unknown} timeoutMs */
function deadlineAfter(timeoutMs) {
  return typeof timeoutMs === 'number' ? performance.now() + timeoutMs : Infinity;
}

/**
 * Returns whether an outage of the gateway or of its group has caused the error.
 * @param {unknown} error
 * @param {string[]} codes further codes that count as temporary
 */
function isTemporary(error, ...codes) {
  return error instanceof MaculaError && ['unreachable', 'timeout', 'closed', ...codes].includes(error.code);
}

/**
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
function sleep(ms, signal) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const done = () => {
      clearTimeout(timer);
      signal?.removeEventListener('abort', done);
      if (signal?.aborted) reject(signal.reason);
      else resolve();
    };
    const timer = setTimeout(done, ms);
    signal?.addEventListener('abort', done);
  });
}

/** Passes the messages of a durable subscription to its listener, one at a time. */
class DurableConsumer {
  /** Id of the latest subscribe request. */
  id = 0;
  /** Whether the first subscribe request has succeeded. */
  isActive = false;
  #isStopped = false;
  #queue = Promise.resolve();
  #listener;

  /**
   * @param {string} name
   * @param {{pattern: string, filter?: string}} selection
   * @param {Listener} listener
   * @param {AckTracker} acks
   * @param {(error: MaculaError) => void} fail ends the subscription with an error
   */
  constructor(name, selection, listener, acks, fail) {
    this.name = name;
    this.selection = selection;
    this.#listener = listener;
    this.acks = acks;
    this.fail = fail;
  }

  /** @param {any} message */
  deliver(message) {
    const given = { ...readMessage(message), sequence: message.sequence };
    const handled = this.acks.begin(given.sequence);
    if (!handled) return;
    this.enqueue(async () => {
      try {
        const result = /** @type {any} */ (this.#listener(given));
        // A synchronous listener must count as finished before code that it woke can close the client.
        if (result?.then) await result;
        if (!this.#isStopped) handled();
      } catch (error) {
        this.fail(Object.assign(new MaculaError({ code: 'handler', message: `the listener failed: ${describe(error)}` }), { cause: error }));
      }
    });
  }

  /** Runs `step` after the earlier ones, unless the consumer has stopped. @param {() => void | Promise<void>} step */
  enqueue(step) {
    this.#queue = this.#queue.then(() => (this.#isStopped ? undefined : step()));
  }

  stop() {
    this.#isStopped = true;
    this.acks.report();
  }
}

/** Detects stalled connections. Browsers do not report when the network disappears. */
class Watchdog {
  /** Total bytes sent on this connection. */
  sentBytes = 0;
  /** Whether a part of a large message has arrived. */
  isDownloading = false;
  /** Number of sent bytes that the gateway should have received by now. */
  #arrivedBytes = 0;
  /**
   * Value of `sentBytes` when the outstanding ping was sent, or null if there is none.
   * @type {number | null}
   */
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
   * Records received bytes. While a ping is outstanding, they only count as progress if a download or upload
   * explains the delay.
   * @param {number} bytes
   */
  received(bytes) {
    this.#receivedBytes += bytes;
    if (!this.#isSignedIn) return;
    if (this.#pingAt === null || this.#receivedBytes >= PROGRESS_BYTES || this.#pingAt - this.#arrivedBytes >= PROGRESS_BYTES) this.#progress();
  }

  /** @param {number} sentBytes value of `sentBytes` after the answered request was sent */
  answered(sentBytes) {
    this.#arrivedBytes = Math.max(this.#arrivedBytes, sentBytes);
    this.#progress();
  }

  /**
   * Returns whether a large message may be delaying the response to a request.
   * @param {number} sentBytes value of `sentBytes` after the request was sent
   */
  isTransferring(sentBytes) {
    return this.isDownloading || sentBytes - this.#arrivedBytes >= PROGRESS_BYTES;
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

/** A FIFO semaphore that limits concurrent calls. */
class Semaphore {
  #free;
  /** @type {(() => void)[]} */
  #waiting = [];

  constructor(max = Infinity) {
    this.#free = max;
  }

  async acquire() {
    if (this.#free > 0) this.#free--;
    else await new Promise((/** @type {(value: void) => void} */ resolve) => this.#waiting.push(resolve));
  }

  release() {
    const next = this.#waiting.shift();
    if (next) next();
    else this.#free++;
  }
}

/**
 * Tracks which messages have been handled. The gateway redelivers unacknowledged ones after a reconnection.
 */
class AckTracker {
  /** Highest sequence number received. */
  #last = 0;
  #acknowledged = 0;
  /** Sequence numbers of the messages being handled, in order. */
  #open = new Set();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #sendAck;

  /** @param {(number: number) => void} sendAck */
  constructor(sendAck) {
    this.#sendAck = sendAck;
  }

  /** Highest sequence number up to which all messages have been handled. */
  get upTo() {
    const [first] = this.#open;
    return first === undefined ? this.#last : first - 1;
  }

  /**
   * Starts tracking a message. Returns a function that marks it as handled, or null for a duplicate.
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
      if (this.upTo - this.#acknowledged >= ACK_BATCH) this.report();
      else this.#timer ??= setTimeout(() => this.report(), ACK_DELAY_MS);
    };
  }

  /** Resets the state for a new session, whose sequence numbers start again. */
  reset() {
    this.stop();
    this.#open = new Set();
    [this.#last, this.#acknowledged] = [0, 0];
  }

  stop() {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  /** Acknowledges the handled messages now. */
  report() {
    this.stop();
    if (this.upTo > this.#acknowledged) this.#sendAck((this.#acknowledged = this.upTo));
  }
}

/**
 * Returns the URL of the gateway's WebSocket. Errors omit the address, because it may contain a password.
 * @param {string | URL} address
 */
function socketAddress(address) {
  const base = String(address).replace(/^http/i, 'ws');
  try {
    return new URL('/v1/socket?parts=true', base);
  } catch {
    throw new TypeError('invalid address: expected a URL such as ws://127.0.0.1:8081, with a port up to 65535');
  }
}

/**
 * Rejects invalid durations. JSON would encode NaN and Infinity as null, which the gateway treats as unset.
 * @param {string} name
 * @param {number | undefined | null} ms
 */
function checkDuration(name, ms) {
  if (ms !== undefined && ms !== null && !(Number.isFinite(ms) && ms >= 0)) throw invalid(`\`${name}\` must be a number of milliseconds`);
}

/**
 * Runs an application callback, logging its errors instead of propagating them.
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
function serialize(message, bytesMax = MESSAGE_BYTES_MAX) {
  const text = JSON.stringify(message);
  // A UTF-16 code unit takes at most three bytes in UTF-8, so short messages need not be encoded.
  if (3 * text.length > bytesMax && new TextEncoder().encode(text).length > bytesMax) {
    throw invalid(`the encoded message is too large: the limit is ${Math.floor(bytesMax / 2 ** 20)} MiB`);
  }
  return text;
}

/** Returns a length-limited description of any thrown value. @param {unknown} error */
function describe(error) {
  try {
    const text = String(error instanceof Error ? error.message : error).slice(0, 65_536);
    // The gateway rejects JSON that contains unpaired surrogates.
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

/**
 * Encodes a value that is stored without a media type. Text is quoted only if it would be taken for JSON.
 * @param {Content} value
 */
function encodeValue(value) {
  const isVerbatim = value instanceof Uint8Array || (typeof value === 'string' && decodeValue(encode(value)) === value);
  return encode(isVerbatim ? value : JSON.stringify(value));
}

/**
 * Decodes a value that is stored without a media type: as JSON if possible, and otherwise as text or bytes.
 * @param {{encoding?: string, payload?: any}} stored
 */
function decodeValue(stored) {
  if (stored.encoding !== 'text') return decode(stored);
  try {
    return JSON.parse(stored.payload);
  } catch {
    return stored.payload;
  }
}

/**
 * @param {any} fields
 * @returns {Message}
 */
function readMessage(fields) {
  const { topic, headers = {}, content_type: contentType, retained: isRetained = false, published_ms: publishedMs } = fields;
  const time = publishedMs === undefined ? {} : { time: new Date(publishedMs), isTimeUncertain: Boolean(fields.time_uncertain) };
  return { topic, content: decode(fields), contentType, headers, isRetained, ...time };
}

/**
 * @param {any} fields
 * @returns {LogEntry}
 */
function readEntry(fields) {
  const message = fields.topic === undefined ? undefined : readMessage(fields);
  return { offset: fields.offset, content: message ? message.content : decodeValue(fields), appendedAt: new Date(fields.appended_ms), message };
}

/**
 * @param {any} found
 * @returns {any}
 */
function readObject(found) {
  if (!found) return undefined;
  if (found.fields) return Object.fromEntries(found.fields.map((/** @type {any} */ field) => [field.field, readObject(field)]));
  return found.count ?? (found.values ?? found.elements)?.map(decodeValue) ?? decodeValue(found);
}
