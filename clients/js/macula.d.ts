export type Content = string | number | boolean | null | undefined | object | Uint8Array;
export type Options = {
    user?: string;
    password?: string;
    /**
     * WebSocket implementation; before Node.js 22, pass the one from the `ws` package
     */
    WebSocket?: typeof globalThis.WebSocket;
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
};
export type Listener = (message: Message) => unknown;
export type Call = {
    /**
     * id of the calling node, or of the calling client's gateway
     */
    caller: string;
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
 * @property {typeof globalThis.WebSocket} [WebSocket] WebSocket implementation; before Node.js 22, pass the one from the `ws` package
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
 */
/** @typedef {(message: Message) => unknown} Listener a message is acknowledged once the returned promise settles */
/**
 * @typedef {object} Call
 * @property {string} caller id of the calling node, or of the calling client's gateway
 * @property {number} timeoutMs the caller's timeout
 * @property {AbortSignal} signal aborted when the call is cancelled
 */
/** @typedef {(content: any, call: Call) => Content | Promise<Content>} Handler */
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
     * @param {string} pattern
     * @param {Listener} listener
     * @param {{retained?: boolean, group?: string, durable?: string, onEnd?: (error: MaculaError) => unknown}} [options]
     * @returns {Promise<() => Promise<void>>}
     */
    subscribe(pattern: string, listener: Listener, { retained, group, durable, onEnd }?: {
        retained?: boolean;
        group?: string;
        durable?: string;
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
     * Calls a procedure and returns its result. Aborting `signal` cancels the call.
     * @param {string} procedure
     * @param {Content} [content]
     * @param {{timeoutMs?: number, idempotent?: boolean, signal?: AbortSignal}} [options]
     * @returns {Promise<any>}
     */
    call(procedure: string, content?: Content, { timeoutMs, idempotent, signal }?: {
        timeoutMs?: number;
        idempotent?: boolean;
        signal?: AbortSignal;
    }): Promise<any>;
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
