// Shell commands for the user to copy.

import { h } from './dom.js';
import { copy } from './ui.js';

/** Quotes a word for a POSIX shell if necessary. Names come from sites and devices. @param {string} word */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Joins words to a command line. @param {...string} words */
export const shell = (...words) => words.map(quoted).join(' ');

/**
 * Renders text with a button that copies it.
 * @param {string} text
 * @param {string} [what] completes the button's label
 */
export const command = (text, what = 'the command') => h('p', { class: 'command' }, h('code', {}, text), copy(text, what));

/**
 * Returns the command that tries a site's MQTT listener, or undefined if it has none.
 * @param {import('../types.d.ts').GatewayListener[]} listeners
 * @param {string} user
 * @param {string} password
 */
export function mqttCommand(listeners, user, password) {
  const listener = listeners.find(({ key }) => key === 'gateway.mqtt') ?? listeners.find(({ key }) => key === 'gateway.mqtt_tls');
  if (!listener) return undefined;
  const [, address = '', port = ''] = /^\[?(.*?)\]?:(\d+)$/.exec(listener.addr) ?? [];
  const host = address === '0.0.0.0' || address === '::' ? 'localhost' : address;
  const tls = listener.key === 'gateway.mqtt_tls' ? ['--cafile', 'CA_FILE'] : [];
  return shell('mosquitto_pub', '-h', host, '-p', port, ...tls, '-u', user, '-P', password, '-q', '1', '-t', 'test/hello', '-m', '1');
}
