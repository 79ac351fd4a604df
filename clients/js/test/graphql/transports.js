// One interface for the client libraries `graphql-ws` and `graphql-sse`.

import assert from 'node:assert/strict';

import * as sse from 'graphql-sse';
import * as ws from 'graphql-ws';
import { WebSocket } from 'ws';

import { until } from '../../../../macula-console/web/test/mesh.js';
import { gatewayAddress } from '../fixture.js';

/** Creates a library's client. It does not reconnect unless `retry` is set, so that failures are reported. */
const LIBRARIES = {
  'graphql-ws': (address, { user, password, retry }) =>
    ws.createClient({
      url: async () => `ws://${await address()}/v1/graphql`,
      webSocketImpl: WebSocket,
      connectionParams: { user, password },
      // Use one connection for all operations.
      lazy: false,
      onNonLazyError: () => {},
      retryAttempts: retry ? 5 : 0,
      retryWait: retry,
    }),
  'graphql-sse': (address, { user, password, retry }) =>
    sse.createClient({
      url: async () => `http://${await address()}/v1/graphql`,
      headers: user ? { authorization: `Basic ${btoa(`${user}:${password}`)}` } : {},
      retryAttempts: retry ? 5 : 0,
      retry,
    }),
};

export const TRANSPORTS = Object.keys(LIBRARIES);

export class Client {
  #client;

  /**
   * Connects to a node until the test ends. The options are `user`, `password` and `retry`, which returns a promise
   * that resolves when the client may reconnect.
   */
  constructor(context, transport, node, options = {}) {
    this.#client = LIBRARIES[transport](() => gatewayAddress(node), options);
    context.after(() => this.close());
  }

  /** Starts an operation of any type. */
  start(query, variables) {
    return new Operation(this.#client, { query, variables });
  }

  /** Runs a query or mutation, and returns its only response. */
  async request(query, variables) {
    const operation = this.start(query, variables);
    const response = await operation.response();
    await operation.completed();
    return response;
  }

  /** Runs a query or mutation that must succeed, and returns its data. */
  async data(query, variables) {
    return dataOf(await this.request(query, variables));
  }

  async close() {
    // `graphql-ws` rejects if its connection has failed, which the operations have already reported.
    await Promise.resolve(this.#client.dispose()).catch(() => {});
  }
}

class Operation {
  #responses = [];
  #isComplete = false;
  #failure;

  constructor(client, request) {
    this.stop = client.subscribe(request, {
      next: (response) => this.#responses.push(response),
      complete: () => (this.#isComplete = true),
      error: (error) => {
        if (!Array.isArray(error)) {
          this.#failure = error;
          return;
        }
        // `graphql-ws` reports final errors here, whereas `graphql-sse` reports them as a last response.
        this.#responses.push({ errors: error });
        this.#isComplete = true;
      },
    });
  }

  /** Waits for the next response. Rejects with the library's error if the connection fails first. */
  response() {
    return until('a response arrives', () => {
      if (this.#responses.length > 0) return this.#responses.shift();
      if (this.#failure) throw this.#failure;
      assert.ok(!this.#isComplete, 'the operation completed without another response');
      return null;
    });
  }

  /** Waits for the next response, which must have no errors, and returns the value of its only field. */
  async event() {
    return Object.values(dataOf(await this.response()))[0];
  }

  /** Waits for the error that ends the operation, and returns its message and extensions. */
  async error() {
    const { errors } = await this.response();
    assert.equal(errors?.length, 1);
    await this.completed();
    return { message: errors[0].message, ...errors[0].extensions };
  }

  /** Waits for the end of the operation, which must send no further response. */
  async completed() {
    await until('the operation completes', () => this.#isComplete || this.#failure);
    assert.ifError(this.#failure);
    assert.deepEqual(this.#responses, []);
  }
}

function dataOf({ data, errors }) {
  assert.equal(errors, undefined, JSON.stringify(errors));
  return data;
}
