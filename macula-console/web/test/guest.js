// A minimal plugin, assembled here so that the browser tests need no WebAssembly toolchain.

/** Prefixes bytes with their length, which must be below 128. @param {number[]} content */
const sized = (content) => [content.length, ...content];
const name = (/** @type {string} */ text) => sized([...Buffer.from(text)]);
const section = (/** @type {number} */ id, /** @type {number[][]} */ entries) => [id, ...sized([entries.length, ...entries.flat()])];

const I32 = 0x7f;
const END = 0x0b;
const GREATER_OR_EQUAL = 0x4e;
const signature = (/** @type {number} */ parameters, /** @type {number} */ results) => [0x60, ...sized(Array(parameters).fill(I32)), ...sized(Array(results).fill(I32))];
const imported = (/** @type {string} */ field, /** @type {number} */ type) => [...name('macula'), ...name(field), 0, type];
const body = (/** @type {number[][]} */ ...code) => sized([0, ...code.flat(), END]);

/** Pushes numbers below 8,192. @param {number[]} values */
const constants = (...values) => values.flatMap((value) => [0x41, (value & 0x7f) | 0x80, value >> 7]);

// Calls to the three imports.
const GET = [0x10, 0];
const LOG = [0x10, 1];
const FAIL = [0x10, 2];

/** Pushes the address and the length of the setting `text`. */
const TEXT = [...constants(16, 1, 0, 4, 16, 1024), ...GET];

/**
 * The module in base64. It logs its setting `text` when it starts, and uses the same text as its error for every
 * message. On a node with the tag `broken`, it fails to start.
 */
export const GUEST = Buffer.from([
  ...Buffer.from('\0asm\x01\0\0\0'),
  ...section(1, [signature(5, 1), signature(3, 0), signature(2, 0), signature(0, 0), signature(0, 1)]),
  ...section(2, [imported('get', 0), imported('log', 1), imported('fail', 2)]),
  ...section(3, [[3], [4], [4]]),
  ...section(5, [[0, 1]]),
  ...section(7, [[...name('memory'), 2, 0], [...name('macula_abi_1'), 0, 3], [...name('on_start'), 0, 4], [...name('on_message'), 0, 5]]),
  ...section(10, [
    body(),
    body(constants(1), TEXT, LOG, TEXT, FAIL, constants(3, 4, 6, 0, 0), GET, constants(0), [GREATER_OR_EQUAL]),
    body(TEXT, FAIL, constants(1)),
  ]),
  ...section(11, [[0, ...constants(0), END, ...name('textbroken')]]),
]).toString('base64');
