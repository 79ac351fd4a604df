// Replacements for the standard library's `env` imports, which a node does not provide. `asconfig.json` selects them.

import * as abi from './macula';
import { random_get } from './wasi_snapshot_preview1';

/** Maximum number of UTF-16 code units that `reportAbort` keeps of each string. */
const PART_LENGTH_MAX = 256;

/** Space for the message and the file name at 3 bytes per code unit, and for the rest of the text. */
const ABORT_TEXT = memory.data(2 * 3 * PART_LENGTH_MAX + 32);

const SEED = memory.data(8, 8);

/** Reports a `throw` or a failed assertion, and traps. It does not allocate, because memory may be exhausted. */
export function reportAbort(message: string | null, file: string | null, line: u32, _column: u32): void {
  let end = appendText(ABORT_TEXT, message ? message : 'aborted');
  if (file) {
    end = appendText(end, ' at ');
    end = appendText(end, file);
    end = appendText(end, ':');
    end = appendNumber(end, line);
  }
  abi.fail(ABORT_TEXT, i32(end - ABORT_TEXT));
  unreachable();
}

/** Writes the arguments of `trace` to the log, at the debug level. */
export function logTrace(
  message: string, count: i32 = 0, a: f64 = 0, b: f64 = 0, c: f64 = 0, d: f64 = 0, e: f64 = 0,
): void {
  const line = String.UTF8.encode(count > 0 ? `${message} ${[a, b, c, d, e].slice(0, count).join(', ')}` : message);
  abi.log(abi.Level.Debug, changetype<usize>(line), line.byteLength);
}

/** Returns a seed for `Math.random`. */
export function randomSeed(): f64 {
  random_get(SEED, 8);
  return f64(load<u64>(SEED) >> 11);
}

function appendText(end: usize, text: string): usize {
  const length = min(text.length, PART_LENGTH_MAX);
  return end + String.UTF8.encodeUnsafe(changetype<usize>(text), length, end, false, String.UTF8.ErrorMode.REPLACE);
}

function appendNumber(end: usize, value: u32): usize {
  const lastDigit = value >= 10 ? appendNumber(end, value / 10) : end;
  store<u8>(lastDigit, 0x30 + (value % 10));
  return lastDigit + 1;
}
