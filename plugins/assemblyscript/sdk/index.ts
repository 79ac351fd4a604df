// SDK for Macula plugins.
//
// A plugin re-exports `macula_abi_1`, and exports any of the handlers `on_start`, `on_message`, `on_call`, `on_tick`
// and `on_validate`. A handler has no parameters, and returns `OK` or `fail(reason)`. Outputs and changes to the state
// take effect only if it returns `OK`. After a `throw`, the node reports the error and starts a new instance, which
// resets all globals.
//
// `console` and `Date.now` need JavaScript, so a module that uses them does not load. Use `log` and `node.unixTimeMs`.

import * as abi from './macula';
import { Field, Level, Table } from './macula';
import './runtime';

/** Declares the ABI version. Each plugin must re-export it. */
export function macula_abi_1(): void {}

/** The status of a handler that has succeeded. */
export const OK = 0;

/** Sets the text of the handler's error, and returns the status that the handler must return. */
export function fail(reason: string): i32 {
  const bytes = encode(reason);
  abi.fail(changetype<usize>(bytes), bytes.byteLength);
  return 1;
}

/** The message or call that a handler is processing. Each function copies its result from the node. */
export namespace input {
  /** Returns the topic, or the procedure of a call. It has MQTT's slashes if dots would be ambiguous. */
  export function topic(): string {
    return readText(Field.Topic);
  }

  /** Returns the payload. */
  export function payload(): ArrayBuffer {
    return read(Field.Payload);
  }

  /** Returns the payload as text, without checking that it is valid UTF-8. */
  export function text(): string {
    return readText(Field.Payload);
  }

  /** Returns the content type, or null if the sender set none. */
  export function contentType(): string | null {
    const value = readText(Field.ContentType);
    return value.length > 0 ? value : null;
  }

  /** Returns the value of a header, or null if it is missing. */
  export function header(name: string): string | null {
    return getText(Table.Headers, name);
  }

  /** Returns the value of a header as bytes, or null if it is missing. */
  export function headerBytes(name: string): ArrayBuffer | null {
    return getBytes(Table.Headers, name);
  }

  /** Returns whether the message is or becomes its topic's retained value. */
  export function isRetained(): bool {
    return abi.read(Field.Retain, 0, 0) > 0;
  }

  /** Returns the id of the publishing or calling node, or the client's user name in `on_validate`. */
  export function sender(): string {
    return readText(Field.Sender);
  }

  /** Returns the Unix time in milliseconds at which a stored message was published, or -1 for any other input. */
  export function timeMs(): i64 {
    const digits = readText(Field.Time);
    return digits.length > 0 ? i64.parse(digits) : -1;
  }

  /** Returns whether the clock behind `timeMs` may have been wrong. */
  export function isTimeUncertain(): bool {
    return abi.read(Field.TimeUncertain, 0, 0) > 0;
  }
}

/** A message to emit, or the reply to a call. `new Output()` has an empty payload. */
export class Output {
  private copiesInput: bool = false;
  private body: ArrayBuffer | null = null;
  private mediaType: string | null = null;
  private setsRetain: bool = false;
  private isRetained: bool = false;
  /** Alternating names and values. */
  private headers: string[] | null = null;

  /** Creates an output with the payload, content type, headers and retain flag of the input. */
  static copyOfInput(): Output {
    const output = new Output();
    output.copiesInput = true;
    return output;
  }

  /** Sets a binary payload. */
  payload(payload: ArrayBuffer): Output {
    this.body = payload;
    return this;
  }

  /** Sets a text payload. */
  text(payload: string): Output {
    return this.payload(encode(payload));
  }

  /** Sets the content type, such as `application/json`. */
  contentType(contentType: string): Output {
    this.mediaType = contentType;
    return this;
  }

  /** Sets whether the message becomes its topic's retained value. */
  retain(retain: bool): Output {
    this.setsRetain = true;
    this.isRetained = retain;
    return this;
  }

  /** Adds a header. */
  header(name: string, value: string): Output {
    const headers = this.headers;
    this.headers = headers ? headers.concat([name, value]) : [name, value];
    return this;
  }

  /** Queues the message for `topic`. The plugin traps if the topic is invalid or the outputs exceed a limit. */
  emit(topic: string): void {
    this.write();
    setText(Field.Topic, topic);
    abi.emit();
  }

  /** Makes this output the reply, and returns `OK`. It must come last in `on_call`: `return output.reply()`. */
  reply(): i32 {
    this.write();
    return OK;
  }

  private write(): void {
    if (this.copiesInput) abi.copy_input();
    const body = this.body;
    if (body) abi.set(Field.Payload, changetype<usize>(body), body.byteLength);
    const mediaType = this.mediaType;
    if (mediaType !== null) setText(Field.ContentType, mediaType);
    if (this.setsRetain) setText(Field.Retain, this.isRetained ? '\x01' : '');
    const headers = this.headers;
    if (!headers) return;
    for (let i = 0; i < headers.length; i += 2) put(Table.Headers, headers[i], encode(headers[i + 1]));
  }
}

/** The plugin's settings, which the operator passes as `--set NAME=VALUE`. */
export namespace settings {
  /** Returns the value of a setting, or null if it is missing. */
  export function get(name: string): string | null {
    return getText(Table.Settings, name);
  }
}

/** The plugin's key-value state, which outlasts its instances. It is read-only in `on_start` and `on_validate`. */
export namespace state {
  /** Returns the value of `key`, or null if it is missing. */
  export function get(key: string): ArrayBuffer | null {
    return getBytes(Table.State, key);
  }

  /** Stores `value` under `key`. */
  export function set(key: string, value: ArrayBuffer): void {
    put(Table.State, key, value);
  }

  /** Removes `key`, if it exists. */
  export function remove(key: string): void {
    const bytes = encode(key);
    abi.remove(changetype<usize>(bytes), bytes.byteLength);
  }
}

/** The node that runs the plugin. */
export namespace node {
  /** Returns the node's name. */
  export function name(): string {
    return readText(Field.NodeName);
  }

  /** Returns the value of one of the node's tags, or null if it is missing. */
  export function tag(name: string): string | null {
    return getText(Table.Tags, name);
  }

  /** Returns the Unix time in milliseconds. */
  export function unixTimeMs(): i64 {
    return abi.now();
  }
}

/** The plugin's log, which `macula_ctl plugin logs` prints. */
export namespace log {
  export function debug(line: string): void {
    writeLog(Level.Debug, line);
  }

  export function info(line: string): void {
    writeLog(Level.Info, line);
  }

  export function warn(line: string): void {
    writeLog(Level.Warning, line);
  }

  export function error(line: string): void {
    writeLog(Level.Error, line);
  }
}

/** Parses a decimal number. Unlike `parseFloat`, it returns NaN for trailing text and for infinite values. */
export function parseNumber(text: string): f64 {
  const trimmed = text.trim();
  const value = parseFloat(trimmed);
  let end = skipDigits(trimmed, skipSign(trimmed, 0));
  if (trimmed.charCodeAt(end) == 0x2e /* . */) end = skipDigits(trimmed, end + 1);
  if ((trimmed.charCodeAt(end) | 0x20) == 0x65 /* e or E */) {
    const exponent = skipSign(trimmed, end + 1);
    end = skipDigits(trimmed, exponent);
    if (end == exponent) return NaN;
  }
  return end == trimmed.length && isFinite(value) ? value : NaN;
}

function skipSign(text: string, at: i32): i32 {
  const code = text.charCodeAt(at);
  return code == 0x2b /* + */ || code == 0x2d /* - */ ? at + 1 : at;
}

function skipDigits(text: string, at: i32): i32 {
  while (u32(text.charCodeAt(at) - 0x30) <= 9) at++;
  return at;
}

// Short text crosses the boundary through a static buffer, because allocation is slow under an interpreter.
const SCRATCH_BYTES = 1024;
const SCRATCH = memory.data(SCRATCH_BYTES);

function encode(text: string): ArrayBuffer {
  return String.UTF8.encode(text, false, String.UTF8.ErrorMode.REPLACE);
}

function read(field: Field): ArrayBuffer {
  const value = new ArrayBuffer(abi.read(field, 0, 0));
  abi.read(field, changetype<usize>(value), value.byteLength);
  return value;
}

function readText(field: Field): string {
  const length = abi.read(field, SCRATCH, SCRATCH_BYTES);
  return length <= SCRATCH_BYTES ? String.UTF8.decodeUnsafe(SCRATCH, length) : String.UTF8.decode(read(field));
}

function setText(field: Field, text: string): void {
  // A UTF-16 code unit takes up to 3 bytes.
  if (text.length <= SCRATCH_BYTES / 3) {
    const start = changetype<usize>(text);
    const length = String.UTF8.encodeUnsafe(start, text.length, SCRATCH, false, String.UTF8.ErrorMode.REPLACE);
    abi.set(field, SCRATCH, i32(length));
  } else {
    const bytes = encode(text);
    abi.set(field, changetype<usize>(bytes), bytes.byteLength);
  }
}

function getBytes(table: Table, name: string): ArrayBuffer | null {
  const key = encode(name);
  const length = abi.get(table, changetype<usize>(key), key.byteLength, 0, 0);
  if (length < 0) return null;
  const value = new ArrayBuffer(length);
  abi.get(table, changetype<usize>(key), key.byteLength, changetype<usize>(value), length);
  return value;
}

function getText(table: Table, name: string): string | null {
  const value = getBytes(table, name);
  return value ? String.UTF8.decode(value) : null;
}

function put(table: Table, name: string, value: ArrayBuffer): void {
  const key = encode(name);
  abi.put(table, changetype<usize>(key), key.byteLength, changetype<usize>(value), value.byteLength);
}

function writeLog(level: Level, line: string): void {
  const bytes = encode(line);
  abi.log(level, changetype<usize>(bytes), bytes.byteLength);
}
