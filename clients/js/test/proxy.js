// A TCP proxy that tests can use to interrupt connections.

import { createServer, connect } from 'node:net';

export class TcpProxy {
  /** Both ends of each connection. */
  #ends = new Set();
  #isUp = true;
  #server;

  /** @param {string} target upstream address, as host:port */
  constructor(target) {
    const [host, port] = target.split(':');
    this.#server = createServer((near) => {
      if (!this.#isUp) return near.destroy();
      const far = connect(Number(port), host);
      for (const [end, other] of [[near, far], [far, near]]) {
        this.#ends.add(end);
        end.pipe(other);
        end.on('error', () => other.destroy()).on('close', () => this.#ends.delete(end) && other.destroy());
      }
    });
  }

  /** Starts listening and returns the proxy's URL. */
  async open() {
    await new Promise((listening) => this.#server.listen(0, '127.0.0.1', listening));
    return `ws://127.0.0.1:${this.#server.address().port}`;
  }

  /** Drops all connections and refuses new ones until `restore` is called. */
  cut() {
    this.#isUp = false;
    this.#ends.forEach((end) => end.destroy());
  }

  restore() {
    this.#isUp = true;
  }

  close() {
    this.cut();
    this.#server.close();
  }
}
