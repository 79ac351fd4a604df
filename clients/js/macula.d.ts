export type Content = string | number | boolean | null | undefined | object | Uint8Array;
export type Options = {
    user?: string;
    password?: string;
    /**
     * WebSocket implementation, such as that of the `ws` package; defaults to the global one
     */
    WebSocket?: new (address: URL) => {
        readyState: number;
        send(text: string): void;
        close(): void;
    };
    /**
     * called when listeners may have missed messages; logs a warning by default
     */
    onGap?: (gap: Gap) => unknown;
};
export type Gap = {
    /**
     * number of dropped messages, or null if the session was lost and the number is unknown
     */
    lost: number | null;
    /**
     * name of the durable subscription that has the gap
     */
    durable?: string;
};
export type Message = {
    topic: string;
    /**
     * a string, a `Uint8Array` or a parsed JSON value
     */
    content: any;
    /**
     * media type, if it is not implied by the content
     */
    contentType?: string;
    headers: Record<string, string>;
    /**
     * whether it was published before the subscription was made
     */
    isRetained: boolean;
    /**
     * position in a durable subscription, which stays the same if the message is delivered again
     */
    sequence?: number;
    /**
     * when a stored message was published
     */
    time?: Date;
    /**
     * whether `time` may be wrong
     */
    isTimeUncertain?: boolean;
};
export type Listener = (message: Message) => unknown;
export type Call = {
    /**
     * id of the calling node, or of the calling client's gateway
     */
    caller: string;
    /**
     * the calling client's user, as stated by `caller`; absent if a node calls for itself
     */
    user?: string;
    /**
     * sends a part of a streamed reply, if the caller has asked for a stream
     */
    progress: (content: Content) => Promise<void>;
    /**
     * the caller's timeout
     */
    timeoutMs: number;
    /**
     * aborted when the call is cancelled
     */
    signal: AbortSignal;
};
export type Handler = (content: any, call: Call) => Content | Promise<Content>;
export type Kind = 'lww' | 'mv' | 'counter' | 'set' | 'map';
export type Lease = {
    /**
     * for the protected resource, which should refuse a token below the highest that it has seen
     */
    token: FencingToken;
    /**
     * aborted when the lease ends
     */
    signal: AbortSignal;
    /**
     * whether no other holder can have started; reads the clock, so it is also right after a pause
     */
    isHeld: boolean;
};
export type LeaseOptions = {
    /**
     * time after which a failed holder is replaced: 1 to 60 s, and 10 s by default
     */
    ttlMs?: number;
    /**
     * limit of the wait, which otherwise continues through outages; with 0, fails with `conflict` instead of waiting
     */
    timeoutMs?: number;
    /**
     * cancels the wait
     */
    signal?: AbortSignal;
};
export type Leader = {
    value: any;
    token: FencingToken;
    /**
     * id of the leading node, or of the leading client's gateway
     */
    node: string;
};
export type LogEntry = {
    offset: number;
    content: any;
    appendedAt: Date;
    /**
     * the topic, headers and time of publication, if the entry was captured
     */
    message?: Message;
};
export type Command = {
    id?: number;
    do: string;
    [field: string]: unknown;
};
export type Channel = {
    request: (command: Command, answerMs?: number, signal?: AbortSignal, deadline?: number) => Promise<any>;
    newId: () => number;
    /**
     * cancels a request, or closes the stream that it has opened
     */
    cancel: (id: number) => void;
    /**
     * returns a signal that is aborted when the current connection ends
     */
    disconnection: () => AbortSignal;
    /**
     * whether `close` was called; throws the cause if the client has closed by itself
     */
    isClosed: () => boolean;
};
export type Waiting = {
    resolve: (answer: any) => void;
    reject: (error: Error) => void;
    leftMs: number;
    sentBytes: number;
};
export type Interest = {
    ids: Set<number>;
    isActive: boolean;
    pattern: string;
    group?: string;
    retained: boolean;
    listeners: Map<Listener, number>;
    onEnd: Map<Listener, (error: MaculaError) => unknown>;
};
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
export declare class MaculaError extends Error {
    code: string;
    /** Whether the call may have reached its handler, in which case a retry could run it twice. */
    mayHaveRun: boolean;
    /** @param {{code: string, message: string, hint?: string, may_have_run?: boolean}} error */
    constructor({ code, message, hint, may_have_run: mayHaveRun }: {
        code: string;
        message: string;
        hint?: string;
        may_have_run?: boolean;
    });
}
/**
 * Connects to a gateway. `address` is its `gateway.http` listener, such as `ws://127.0.0.1:8081`, or a
 * `wss://` URL for `gateway.http_tls`. Rejects if the gateway is unreachable or refuses the user.
 * @param {string | URL} address
 * @param {Options} [options]
 * @returns {Promise<Mesh>}
 */
export declare function connect(address: string | URL, options?: Options): Promise<Mesh>;
/** A connection to a mesh. Dispatches a `change` event whenever `state` changes. */
export declare class Mesh extends EventTarget {
    #private;
    /** Settles when the first connection attempt succeeds or fails. */
    opened: Promise<void>;
    /** @type {'connecting' | 'open' | 'closed'} */
    state: 'connecting' | 'open' | 'closed';
    /** @type {Error | null} the reason why the connection is not open */
    error: Error | null;
    /**
     * @param {string | URL} address
     * @param {Options} options
     */
    constructor(address: string | URL, options: Options);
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
    subscribe(pattern: string, listener: Listener, { retained, group, durable, filter, onEnd }?: {
        retained?: boolean;
        group?: string;
        durable?: string;
        filter?: string;
        onEnd?: (error: MaculaError) => unknown;
    }): Promise<() => Promise<void>>;
    /**
     * Deletes a durable subscription of this user, with its stored messages.
     * @param {string} name
     * @returns {Promise<boolean>} whether it existed
     */
    deleteDurable(name: string): Promise<boolean>;
    /**
     * Publishes a message. With `retained`, future subscribers also receive it, for `lifetimeMs` if that is
     * set. With `acknowledged`, waits until all subscribers have acknowledged it.
     * @param {string} topic
     * @param {Content} [content]
     * @param {{retained?: boolean, lifetimeMs?: number, acknowledged?: boolean, headers?: Record<string, string>, contentType?: string}} [options]
     * @returns {Promise<{reached: number, missed: number, queued: number}>} the number of recipients, of those that missed it, and (with `acknowledged`) of those for which it waits in the gateway's outbox
     */
    publish(topic: string, content?: Content, { retained, lifetimeMs, acknowledged, headers, contentType }?: {
        retained?: boolean;
        lifetimeMs?: number;
        acknowledged?: boolean;
        headers?: Record<string, string>;
        contentType?: string;
    }): Promise<{
        reached: number;
        missed: number;
        queued: number;
    }>;
    /**
     * Calls a procedure and returns its result. Aborting `signal` cancels the call. `node` selects the provider
     * by its name or id.
     * @param {string} procedure
     * @param {Content} [content]
     * @param {{timeoutMs?: number, idempotent?: boolean, node?: string, signal?: AbortSignal}} [options]
     * @returns {Promise<any>}
     */
    call(procedure: string, content?: Content, { timeoutMs, idempotent, node, signal }?: {
        timeoutMs?: number;
        idempotent?: boolean;
        node?: string;
        signal?: AbortSignal;
    }): Promise<any>;
    /**
     * Calls a procedure, and yields each part of its reply, including the result unless that is empty or null.
     * `timeoutMs` applies to the whole call. Leaving the iteration cancels it.
     * @param {string} procedure
     * @param {Content} [content]
     * @param {{timeoutMs?: number, node?: string, signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<any, void>}
     */
    callStream(procedure: string, content?: Content, { timeoutMs, node, signal }?: {
        timeoutMs?: number;
        node?: string;
        signal?: AbortSignal;
    }): AsyncGenerator<any, void>;
    /**
     * Returns a shared object, or the field at `path` of a map. `kind` selects among those with the same name.
     * @param {string} name
     * @param {string | string[]} [path]
     * @param {{kind?: Kind}} [options]
     */
    shared(name: string, path?: string | string[], { kind }?: {
        kind?: Kind;
    }): SharedState;
    /** Returns a log, which its first entry creates. @param {string} name */
    log(name: string): Log;
    /** Returns an election to campaign in or to observe. @param {string} name */
    election(name: string): Election;
    /**
     * Holds a lock while `work` runs, and returns its result. If the lock is lost, `lease.signal` is aborted
     * before another holder can start, and the promise rejects with `lease_lost` once `work` has ended.
     * @template T
     * @param {string} name
     * @param {(lease: Lease) => T | Promise<T>} work
     * @param {LeaseOptions & {shared?: boolean}} [options]
     * @returns {Promise<T>}
     */
    lock<T>(name: string, work: (lease: Lease) => T | Promise<T>, { shared, ...options }?: LeaseOptions & {
        shared?: boolean;
    }): Promise<T>;
    /**
     * Registers a handler for a procedure, and returns a function that unregisters it. Errors thrown by
     * `handler` are returned to the caller. `concurrency` limits the number of simultaneous calls; further
     * calls are queued.
     * @param {string} procedure
     * @param {Handler} handler
     * @param {{concurrency?: number}} [options]
     * @returns {Promise<() => Promise<void>>}
     */
    serve(procedure: string, handler: Handler, { concurrency }?: {
        concurrency?: number;
    }): Promise<() => Promise<void>>;
    /** Closes the connection, ending all subscriptions, procedures and pending requests. */
    close(): void;
}
/** A shared object, or a field of a map. Its first change creates it and determines its kind. */
export declare class SharedState {
    #private;
    /**
     * @param {Channel} channel
     * @param {{name: string, path: string[], kind?: Kind}} location
     */
    constructor(channel: Channel, location: {
        name: string;
        path: string[];
        kind?: Kind;
    });
    /**
     * Returns a register's value, a counter's number, a set's array or a map's object, or `undefined` if there
     * is none. An `mv` register gives the array of its concurrent values.
     * @returns {Promise<any>}
     */
    get(): Promise<any>;
    /**
     * Writes a register, which expires after `lifetimeMs` if that is set.
     * @param {Content} value
     * @param {{lifetimeMs?: number}} [options]
     */
    set(value: Content, { lifetimeMs }?: {
        lifetimeMs?: number;
    }): Promise<void>;
    /**
     * Adds to a counter, and returns its value as the gateway sees it.
     * @returns {Promise<number>}
     */
    increment(by?: number): Promise<number>;
    /** Adds an element to a set. @param {Content} element */
    add(element: Content): Promise<void>;
    /** Removes an element from a set. @param {Content} element */
    remove(element: Content): Promise<void>;
    /**
     * Deletes the object or field.
     * @returns {Promise<boolean>} whether it existed
     */
    delete(): Promise<boolean>;
    /**
     * Yields the value now, after each change and after a reconnection. Quick changes may be merged.
     * @param {{signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<any, void>}
     */
    watch({ signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<any, void>;
}
/** A log, whose entries are in the same order for all readers. */
export declare class Log {
    #private;
    /**
     * @param {Channel} channel
     * @param {string} name
     */
    constructor(channel: Channel, name: string);
    /**
     * Appends an entry. Fails with `conflict` if the log has seen a newer `token`.
     * @param {Content} content
     * @param {{token?: FencingToken}} [options]
     * @returns {Promise<number>} its offset
     */
    append(content: Content, { token }?: {
        token?: FencingToken;
    }): Promise<number>;
    /**
     * Yields the existing entries from the offset `from` on.
     * @returns {AsyncGenerator<LogEntry, void>}
     */
    read(from?: number): AsyncGenerator<LogEntry, void>;
    /**
     * Yields the captured messages that were published from `since` to before `until`, in their order of arrival.
     * @param {string} [pattern]
     * @param {{since?: Date | string | number, until?: Date | string | number}} [options] dates, ages such as `2h`, or Unix times
     * @returns {AsyncGenerator<Message, void>}
     */
    history(pattern?: string, { since, until }?: {
        since?: Date | string | number;
        until?: Date | string | number;
    }): AsyncGenerator<Message, void>;
    /**
     * Yields existing and new entries from the offset `from` on, also across reconnections.
     * @param {number} [from]
     * @param {{signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<LogEntry, void>}
     */
    tail(from?: number, { signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<LogEntry, void>;
}
/** An election, in which the candidates form a queue and the first one leads. */
export declare class Election {
    #private;
    /**
     * @param {Channel} channel
     * @param {string} name
     */
    constructor(channel: Channel, name: string);
    /**
     * Runs `work` once this client leads, and then resigns. Observers see `value`. Otherwise like `Mesh.lock`.
     * @template T
     * @param {Content} value
     * @param {(lease: Lease) => T | Promise<T>} work
     * @param {LeaseOptions} [options]
     * @returns {Promise<T>}
     */
    campaign<T>(value: Content, work: (lease: Lease) => T | Promise<T>, options?: LeaseOptions): Promise<T>;
    /**
     * Yields the leader now, after each change and after a reconnection.
     * @param {{signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<Leader | null, void>}
     */
    observe({ signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<Leader | null, void>;
}
/** A number that is larger for each later holder. Compare tokens with `<` and `>`, and store them as strings. */
export declare class FencingToken {
    epoch: bigint;
    position: bigint;
    /** @param {string} text */
    constructor(text: string);
    valueOf(): bigint;
    toString(): string;
    toJSON(): string;
}
