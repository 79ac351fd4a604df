export type Content = string | number | boolean | null | undefined | object | Uint8Array;
export type Options = {
    user?: string;
    password?: string;
    /**
     * for Node.js before 22, which has none: that of the package `ws`
     */
    WebSocket?: typeof globalThis.WebSocket;
    /**
     * called when listeners may have missed messages; by default, a warning goes to the console
     */
    onGap?: (gap: Gap) => unknown;
};
export type Gap = {
    /**
     * how many messages were dropped; null if the gateway no longer had the session, so that nobody knows
     */
    lost: number | null;
};
export type Message = {
    topic: string;
    /**
     * text, bytes (Uint8Array), or what the JSON says
     */
    content: any;
    /**
     * where it does not follow from the content
     */
    contentType?: string;
    headers: Record<string, string>;
    /**
     * whether it was published before the subscription was made
     */
    isRetained: boolean;
};
export type Listener = (message: Message) => unknown;
export type Call = {
    /**
     * the id of the node that calls, or of the client's gateway
     */
    caller: string;
    /**
     * how long the caller waits
     */
    timeoutMs: number;
    /**
     * aborted when the caller has given up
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
export declare class MaculaError extends Error {
    code: string;
    /** Whether a call may have reached its handler, so that repeating it could do the same twice. */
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
 * Connects to a gateway: the address of `gateway.http`, as in `ws://127.0.0.1:8081`, or `wss://…` for that of `gateway.http_tls`.
 * Fails if it cannot be reached or does not let the user in.
 * @param {string | URL} address
 * @param {Options} [options]
 * @returns {Promise<Mesh>}
 */
export declare function connect(address: string | URL, options?: Options): Promise<Mesh>;
/** A connection to a mesh. The event `change` tells of changes of `state`. */
export declare class Mesh extends EventTarget {
    #private;
    /** Settled by the first try to connect. */
    opened: Promise<void>;
    /** @type {'connecting' | 'open' | 'closed'} */
    state: 'connecting' | 'open' | 'closed';
    /** @type {Error | null} why it is not open */
    error: Error | null;
    /**
     * @param {string | URL} address
     * @param {Options} options
     */
    constructor(address: string | URL, options: Options);
    /**
     * Calls `listener` with each message of a topic, or of all that a pattern matches: `*` is one segment, `#` any number. Returns what ends
     * that. With `retained`, the last values of these topics come first. Of the listeners of a `group` in the whole mesh, one gets each message.
     * `onEnd` is called if the gateway ends the subscription, as when the user loses the right; by default, the reason goes to the console.
     * @param {string} pattern
     * @param {Listener} listener
     * @param {{retained?: boolean, group?: string, onEnd?: (error: MaculaError) => unknown}} [options]
     * @returns {Promise<() => Promise<void>>}
     */
    subscribe(pattern: string, listener: Listener, { retained, group, onEnd }?: {
        retained?: boolean;
        group?: string;
        onEnd?: (error: MaculaError) => unknown;
    }): Promise<() => Promise<void>>;
    /**
     * Publishes to a topic. With `retained`, later subscribers get it as well, for `lifetimeMs` if given. With `acknowledged`, waits until all
     * subscribers have it.
     * @param {string} topic
     * @param {Content} [content]
     * @param {{retained?: boolean, lifetimeMs?: number, acknowledged?: boolean, headers?: Record<string, string>, contentType?: string}} [options]
     * @returns {Promise<{reached: number, missed: number}>} how many nodes and subscriptions got it, and how many should have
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
    }>;
    /**
     * Calls a procedure, and returns its result. Aborting `signal` stops it.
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
     * Answers calls of a procedure, from this and any other node, until the returned function is called. What `handler` throws is the caller's
     * error. With `concurrency`, it works on so many calls at once, and others wait.
     * @param {string} procedure
     * @param {Handler} handler
     * @param {{concurrency?: number}} [options]
     * @returns {Promise<() => Promise<void>>}
     */
    serve(procedure: string, handler: Handler, { concurrency }?: {
        concurrency?: number;
    }): Promise<() => Promise<void>>;
    /** Ends the connection, and everything on it. */
    close(): void;
}
