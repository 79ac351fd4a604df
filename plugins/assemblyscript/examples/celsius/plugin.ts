// Converts Fahrenheit numbers on `raw.X` to Celsius on `celsius.X`.

import { OK, Output, fail, input, parseNumber } from '../../sdk';

export { macula_abi_1 } from '../../sdk';

export function on_message(): i32 {
  // A topic has slashes instead of dots if one of its segments contains a dot.
  const topic = input.topic();
  if (!topic.startsWith('raw.') && !topic.startsWith('raw/')) return fail('expected a topic below `raw`');

  const fahrenheit = parseNumber(input.text());
  if (isNaN(fahrenheit)) return fail('expected a number');

  const celsius = Math.round(((fahrenheit - 32) / 1.8) * 10) / 10;
  Output.copyOfInput().text(celsius.toString()).emit('celsius' + topic.slice('raw'.length));
  return OK;
}
