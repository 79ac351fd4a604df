// A local mesh of real nodes, each running as a process with its own data directory.

import { execFile, spawn } from 'node:child_process';
import { createWriteStream, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { request } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as pause } from 'node:timers/promises';
import { promisify } from 'node:util';

/** Maximum time for a node to start or the mesh to converge. */
const TIMEOUT_MS = 20_000;

/** Polling interval of `until`. */
const PERIOD_MS = 50;

/**
 * Polls `probe` until it returns a truthy value, and returns that value.
 * @template T
 * @param {string} what description of the condition, for the timeout error
 * @param {() => T | Promise<T>} probe
 * @returns {Promise<NonNullable<T>>}
 */
export async function until(what, probe) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    const found = await probe();
    if (found) return found;
    if (Date.now() > deadline) throw new Error(`timed out after ${TIMEOUT_MS / 1000} s waiting until: ${what}`);
    await pause(PERIOD_MS);
  }
}

/** Path of the `macula_ctl` binary under test. */
const program = process.env.MACULA_CTL ?? 'macula_ctl';

export class Node {
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #process;
  /** Streams that stay open until the node stops, such as subscriptions and served procedures. */
  #held = /** @type {import('node:http').ClientRequest[]} */ ([]);

  /**
   * @param {string} home
   * @param {string} name
   */
  constructor(home, name) {
    this.name = name;
    this.home = home;
    this.socket = join(home, `${name}.sock`);
    this.log = join(home, `${name}.log`);
    this.id = '';
    this.address = '';
  }

  /** @param {string[]} options arguments for `macula_ctl start` */
  async start(...options) {
    const folder = join(this.home, this.name);
    const listen = this.address || '127.0.0.1:0';
    const log = createWriteStream(this.log, { flags: 'a' });
    await new Promise((opened) => log.once('open', opened));
    const all = ['start', '--name', this.name, '--listen', listen, '--data-dir', folder, ...options];
    const started = spawn(program, all, { env: this.environment(), stdio: ['ignore', log, log] });
    this.#process = started;
    let failure = '';
    started.once('error', (error) => (failure = error.message));
    const status = await until(`${this.name} has started`, async () => {
      if (failure || started.exitCode !== null) throw new Error(`${this.name} did not start: ${failure || readFileSync(this.log)}`);
      return this.get('/v1/status').catch(() => null);
    });
    this.id = status.id;
    this.address = status.advertise[0];
  }

  /** Returns an environment in which `macula_ctl` finds only this node. */
  environment() {
    return { ...process.env, HOME: this.home, XDG_RUNTIME_DIR: this.home, MACULA_ADMIN_SOCKET: this.socket };
  }

  /** @param {string} path */
  get(path) {
    return this.ask('GET', path);
  }

  /**
   * @param {string} path
   * @param {unknown} body
   */
  post(path, body) {
    return this.ask('POST', path, body);
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {unknown} [body]
   * @returns {Promise<any>}
   */
  ask(method, path, body) {
    return new Promise((answer, fail) => {
      const sent = this.#send(method, path, (response) => {
        let text = '';
        response.setEncoding('utf8').on('data', (part) => (text += part)).on('error', fail);
        response.on('end', () => {
          if (response.statusCode === 200) answer(text.startsWith('{') || text.startsWith('[') ? JSON.parse(text) : text);
          else fail(new Error(`${method} ${path}: ${text}`));
        });
      });
      sent.on('error', fail).end(body === undefined ? undefined : JSON.stringify(body));
    });
  }

  /**
   * Opens a stream that stays open until the node stops, and resolves with its first line.
   * @param {string} path
   * @param {(line: any) => void} [onLine]
   * @param {boolean} [isStuck] whether to stop reading after the first line
   */
  hold(path, onLine, isStuck = false) {
    return new Promise((begun, fail) => {
      const sent = this.#send('GET', path, (response) => {
        let text = '';
        response.setEncoding('utf8').on('error', () => {});
        response.on('data', (part) => {
          const lines = (text + part).split('\n');
          text = lines.pop() ?? '';
          for (const line of lines.map((each) => JSON.parse(each))) {
            onLine?.(line);
            begun(line);
          }
          if (isStuck) response.pause();
        });
        if (response.statusCode !== 200) fail(new Error(`GET ${path}: ${response.statusCode}`));
      });
      this.#held.push(sent);
      sent.on('error', fail).end();
    });
  }

  /**
   * Serves a procedure until the node stops.
   * @param {string} procedure
   * @param {(request: string) => string} handler errors that it throws are returned to the caller
   * @param {string} [description]
   */
  async serve(procedure, handler, description = '') {
    let server = 0;
    const query = new URLSearchParams({ procedure, description, concurrency: '4' });
    await this.hold(`/v1/serve?${query}`, (line) => {
      if (line.event === 'registered') server = line.id;
      if (line.event !== 'call') return;
      const reply = { call: line.call, result: /** @type {string | null} */ (null), error: /** @type {string | null} */ (null) };
      try {
        reply.result = Buffer.from(handler(Buffer.from(line.arguments, 'base64').toString())).toString('base64');
      } catch (error) {
        reply.error = /** @type {Error} */ (error).message;
      }
      this.post(`/v1/serve/${server}`, reply).catch(() => {});
    });
  }

  /**
   * Runs a `macula_ctl` command against this node and returns its output.
   * @param {...string} words
   */
  async run(...words) {
    const { stdout } = await promisify(execFile)(program, ['--node', this.socket, ...words], { cwd: this.home, env: this.environment() });
    return stdout.trim();
  }

  /** @param {NodeJS.Signals} signal */
  signal(signal) {
    this.#process?.kill(signal);
  }

  /** Kills the process without leaving the mesh. */
  async kill() {
    this.#held.forEach((sent) => sent.destroy());
    this.#held = [];
    const process = this.#process;
    if (!process || process.exitCode !== null || process.signalCode !== null) return;
    const ended = new Promise((end) => process.once('exit', end));
    process.kill('SIGKILL');
    await ended;
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {(response: import('node:http').IncomingMessage) => void} onAnswer
   */
  #send(method, path, onAnswer) {
    const headers = { 'content-type': 'application/json', connection: 'close' };
    return request({ socketPath: this.socket, method, path, headers }, onAnswer);
  }
}

export class Mesh {
  home = '';
  /** @type {Node[]} */
  nodes = [];

  /**
   * Starts nodes, and returns once all of them know each other.
   * @param {Record<string, string[]>} nodes `macula_ctl start` arguments by node name
   */
  static async start(nodes) {
    const mesh = new Mesh();
    mesh.home = mkdtempSync(join(tmpdir(), 'macula-web-'));
    try {
      for (const [name, options] of Object.entries(nodes)) {
        const node = new Node(mesh.home, name);
        const [first] = mesh.nodes;
        mesh.nodes.push(node);
        await node.start(...options, ...(first ? ['--join', first.address] : []));
      }
      await until('all nodes know each other', async () => {
        const members = await Promise.all(mesh.nodes.map((node) => node.get('/v1/members')));
        return members.every((rows) => rows.length === mesh.nodes.length);
      });
    } catch (error) {
      await mesh.stop();
      throw error;
    }
    return mesh;
  }

  /**
   * Adds a node to the mesh.
   * @param {string} name
   * @param {string} [seed] an address or a ticket
   */
  async add(name, seed = this.nodes[0].address) {
    const node = new Node(this.home, name);
    this.nodes.push(node);
    await node.start('--join', seed);
    return node;
  }

  async stop() {
    await Promise.all(this.nodes.map((node) => node.kill()));
    rmSync(this.home, { recursive: true, force: true });
  }
}
