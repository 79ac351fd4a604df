// Forwards a number from topic `X` to `filtered.X` only if it differs enough from the last one forwarded.
//
// The setting `band` is the smallest change to forward, and defaults to 1. The state holds the last forwarded value
// of each topic, so a slow drift is forwarded once it adds up.

import { OK, Output, fail, input, parseNumber, settings, state } from '../../sdk';

export { macula_abi_1 } from '../../sdk';

let band: f64 = 1;

export function on_start(): i32 {
  const setting = settings.get('band');
  if (setting !== null) band = parseNumber(setting);
  return band >= 0 ? OK : fail('the setting `band` must be a number of at least 0');
}

export function on_message(): i32 {
  const value = parseNumber(input.text());
  if (isNaN(value)) return fail('expected a number');

  const topic = input.topic();
  const last = state.get(topic);
  if (last && Math.abs(value - Float64Array.wrap(last)[0]) < band) return OK;

  state.set(topic, new Float64Array(1).fill(value).buffer);
  Output.copyOfInput().emit((topic.includes('/') ? 'filtered/' : 'filtered.') + topic);
  return OK;
}
