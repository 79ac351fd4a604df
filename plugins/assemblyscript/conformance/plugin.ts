// A plugin that uses the whole SDK. `cargo xtask plugins` expects the same behaviour from it and from its Rust
// counterpart, except for the action `builtins`, which covers AssemblyScript's standard library.

import { OK, Output, fail, input, log, node, settings, state } from '../sdk';

export { macula_abi_1 } from '../sdk';

export function on_start(): i32 {
  const reason = settings.get('refuse');
  return reason !== null ? fail(reason) : OK;
}

/** Runs the action that the topic names. */
export function on_message(): i32 {
  const action = input.topic();
  if (action == 'forward') {
    Output.copyOfInput().emit('out');
  } else if (action == 'amend') {
    Output.copyOfInput().text('new').retain(false).header('added', '2').emit('out');
  } else if (action == 'describe') {
    new Output().text(describe()).contentType('text/plain').retain(true).emit('out');
  } else if (action == 'clock') {
    new Output().text(node.unixTimeMs().toString()).emit('out');
  } else if (action == 'time') {
    new Output().text(`${input.timeMs()} ${input.isTimeUncertain()}`).emit('out');
  } else if (action == 'log') {
    log.debug('one');
    log.info('two');
    log.warn('three');
    log.error('four');
  } else if (action == 'builtins') {
    trace('traced', 2, 1, 2.5);
    new Output().text(Math.random().toString()).emit('out');
  } else {
    return action == 'store' ? storePayload() : fail('unknown action');
  }
  return OK;
}

function describe(): string {
  return [
    `header=${orDash(input.header('h'))}`,
    `setting=${orDash(settings.get('s'))}`,
    `tag=${orDash(node.tag('t'))}`,
    `retained=${input.isRetained()}`,
    `type=${orDash(input.contentType())}`,
    `sender=${input.sender()}`,
    `node=${node.name()}`,
  ].join(' ');
}

function orDash(value: string | null): string {
  return value !== null ? value : '-';
}

/** Stores the payload, then acts on it. */
function storePayload(): i32 {
  state.set('value', input.payload());
  const text = input.text();
  if (text == 'remove') state.remove('value');
  if (text == 'crash') throw new Error('crashed on request');
  return text == 'fail' ? fail('failed on request') : OK;
}

export function on_call(): i32 {
  new Output().text(input.topic()).emit('called');
  return new Output().payload(input.payload()).reply();
}

export function on_tick(): i32 {
  const value = state.get('value');
  new Output().payload(value ? value : String.UTF8.encode('nothing')).emit('stored');
  return OK;
}

export function on_validate(): i32 {
  return input.text() == 'good' ? OK : fail('not good');
}
