// An in-memory node for testing a compiled plugin under Node.js.
//
// Like a real node, it discards the effects of a handler that fails, and replaces the instance after a trap. It does
// not validate topics or enforce limits: use `macula_ctl plugin test` for those.

import { randomFillSync } from 'node:crypto';
import { readFileSync } from 'node:fs';

const OUTPUT_FIELDS = ['topic', 'payload', 'contentType', 'retain'];
const LOG_LEVELS = ['debug', 'info', 'warning', 'error'];
const HEADERS_TABLE = 0;
const STATE_TABLE = 2;

/**
 * A node that runs one plugin. Each method throws the plugin's error if the handler fails.
 *
 * An input's `options` may have `contentType`, `headers`, `retain`, `sender`, `timeMs` and `isTimeUncertain`. An
 * output has `topic`, `payload` (text) and `bytes` (a Buffer, not enumerable), and also `contentType`, `headers`
 * and `retain` if they are set.
 */
export class TestNode {
  /** The plugin's state, from text keys to Buffers. */
  state = new Map();
  /** The lines that the plugin has logged, as `{ level, text }`. */
  log = [];
  /** The Unix time in milliseconds. It advances only when the test changes it. */
  unixTimeMs = 0;

  #module;
  #config;
  #exports;
  #invocation;

  /** Loads the module in `file` and runs its `on_start`. */
  constructor(file, { name = 'test', settings = {}, tags = {} } = {}) {
    this.#module = new WebAssembly.Module(readFileSync(file));
    this.#config = { name, settings, tags };
    this.#start();
  }

  /** Runs `on_message` and returns its outputs. */
  message(topic, payload, options = {}) {
    return this.#handle('on_message', { ...options, topic, payload }).outputs;
  }

  /** Runs `on_call` and returns `{ reply, outputs }`. */
  call(procedure, payload, options = {}) {
    const { next, outputs } = this.#handle('on_call', { ...options, topic: procedure, payload });
    return { reply: toMessage({ ...next, topic: procedure }), outputs };
  }

  /** Runs `on_tick` and returns its outputs. */
  tick() {
    return this.#handle('on_tick', {}).outputs;
  }

  /** Runs `on_validate`, and throws if it rejects the message. */
  validate(topic, payload, options = {}) {
    this.#handle('on_validate', { ...options, topic, payload });
  }

  #start() {
    const random_get = (ptr, length) => {
      randomFillSync(this.#memory(ptr, length));
      return 0;
    };
    const imports = { macula: this.#imports(), wasi_snapshot_preview1: { random_get } };
    this.#exports = new WebAssembly.Instance(this.#module, imports).exports;
    if (!this.#exports.macula_abi_1) throw new Error('the module does not export macula_abi_1');
    if (this.#exports._initialize) this.#invoke('_initialize', {});
    if (this.#exports.on_start) this.#invoke('on_start', {});
  }

  #handle(handler, input) {
    if (!this.#exports) this.#start();
    if (!this.#exports[handler]) throw new Error(`the module does not export ${handler}`);
    return this.#invoke(handler, input);
  }

  #invoke(handler, input) {
    const invocation = { handler, input, next: {}, outputs: [], state: new Map(this.state) };
    this.#invocation = invocation;
    let status;
    try {
      status = this.#exports[handler]();
    } catch (cause) {
      this.#exports = undefined;
      throw new Error(invocation.error ?? cause.message, { cause });
    }
    if (status) throw new Error(invocation.error ?? `${handler} returned ${status}`);
    this.state = invocation.state;
    return invocation;
  }

  #imports() {
    const bytes = (ptr, length) => Buffer.from(this.#memory(ptr, length));
    const text = (ptr, length) => bytes(ptr, length).toString();
    return {
      read: (field, ptr, capacity) => {
        const { topic, payload, contentType, retain, sender, timeMs, isTimeUncertain } = this.#invocation.input;
        const time = [timeMs?.toString(), isTimeUncertain ? [1] : []];
        const fields = [topic, payload, contentType, retain ? [1] : [], sender, this.#config.name, ...time];
        return this.#copyOut(fields[field] ?? '', ptr, capacity);
      },
      get: (table, key, keyLength, ptr, capacity) => {
        const value = this.#table(table).get(text(key, keyLength));
        return value === undefined ? -1 : this.#copyOut(value, ptr, capacity);
      },
      set: (field, ptr, length) => {
        const name = OUTPUT_FIELDS[field];
        this.#invocation.next[name] = name === 'payload' ? bytes(ptr, length) : text(ptr, length);
      },
      put: (table, key, keyLength, ptr, length) => {
        const { next } = this.#invocation;
        if (table === HEADERS_TABLE) next.headers = { ...next.headers, [text(key, keyLength)]: text(ptr, length) };
        else this.#writable().state.set(text(key, keyLength), bytes(ptr, length));
      },
      remove: (key, keyLength) => this.#writable().state.delete(text(key, keyLength)),
      copy_input: () => {
        const { payload, contentType, headers, retain } = this.#invocation.input;
        Object.assign(this.#invocation.next, { payload, contentType, headers, retain });
      },
      emit: () => {
        this.#writable().outputs.push(toMessage(this.#invocation.next));
        this.#invocation.next = {};
      },
      fail: (ptr, length) => {
        this.#invocation.error = text(ptr, length);
      },
      log: (level, ptr, length) => this.log.push({ level: LOG_LEVELS[level], text: text(ptr, length) }),
      now: () => BigInt(this.unixTimeMs),
    };
  }

  #table(index) {
    if (index === STATE_TABLE) return this.#invocation.state;
    const tables = { 0: this.#invocation.input.headers, 1: this.#config.settings, 3: this.#config.tags };
    return new Map(Object.entries(tables[index] ?? {}));
  }

  #writable() {
    const { handler } = this.#invocation;
    if (['on_message', 'on_call', 'on_tick'].includes(handler)) return this.#invocation;
    throw new Error(`${handler} may not emit messages or change the state`);
  }

  #memory(ptr, length) {
    return new Uint8Array(this.#exports.memory.buffer, ptr, length);
  }

  #copyOut(value, ptr, capacity) {
    const bytes = Buffer.from(value);
    if (bytes.length <= capacity) this.#memory(ptr, bytes.length).set(bytes);
    return bytes.length;
  }
}

function toMessage({ topic, payload = '', contentType, headers, retain }) {
  const bytes = Buffer.from(payload);
  const message = { topic, payload: bytes.toString() };
  if (contentType) message.contentType = contentType;
  if (headers) message.headers = headers;
  if (retain) message.retain = true;
  return Object.defineProperty(message, 'bytes', { value: bytes });
}
