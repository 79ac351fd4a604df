// Tests of the GraphQL API with the client libraries `graphql-ws` and `graphql-sse`.

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { describe, test } from 'node:test';

import { until } from '../../../../macula-console/web/test/mesh.js';
import { mesh, separateNode } from '../fixture.js';
import { Client, TRANSPORTS } from './transports.js';

const PUBLISH = `mutation ($topic: String!, $content: ContentInput!, $retain: Boolean! = false) {
  publish(topic: $topic, content: $content, retain: $retain, acknowledged: true) { reached missed }
}`;
const MESSAGES = `subscription ($pattern: String!) {
  messages(pattern: $pattern, retained: true) { lost message { topic retained content { text } } }
}`;
const DURABLE = `subscription ($after: Long) {
  durableMessages(name: "archive", pattern: "meter.#", after: $after) { sequence lost message { content { text } } }
}`;
const ACKNOWLEDGE = 'mutation ($sequence: Long!) { acknowledge(name: "archive", sequence: $sequence) }';

const NODE_RIGHTS = '[all_nodes]\npublish = ["#"]\nsubscribe = ["#"]\ndurable = ["#"]\nstate = ["#"]\nlog = ["#"]\ncall = ["#"]\n';

const publish = (client, topic, text, retain) => client.data(PUBLISH, { topic, content: { text }, retain });

const delivery = (topic, text, retained) => ({ lost: 0, message: { topic, retained, content: { text } } });

const durableDelivery = (sequence, text) => ({ sequence, lost: 0, message: { content: { text } } });

/** Starts the durable subscription `archive`, and waits until it is running. */
async function subscribeDurably(client) {
  const subscription = client.start(DURABLE);
  await until('the subscription is running', async () => (await client.data(ACKNOWLEDGE, { sequence: 0 })).acknowledge);
  return subscription;
}

for (const transport of TRANSPORTS) {
  describe(transport, () => {
    /** Prefix for names in the shared mesh. */
    const own = transport.replace('graphql-', '');
    const connect = (context, node = mesh.nodes[0], options = {}) => new Client(context, transport, node, options);

    test('retained values are read in pages', async (context) => {
      const client = connect(context);
      for (const room of ['hall', 'attic', 'cellar']) await publish(client, `${own}.pages.${room}`, room, true);
      const query = `query ($after: String) {
        retained(pattern: "${own}.pages.*", first: 2, after: $after) { messages { content { text } } next complete }
      }`;
      const texts = ({ messages }) => messages.map(({ content }) => content.text);
      const { retained: first } = await client.data(query);
      const { retained: second } = await client.data(query, { after: first.next });
      assert.deepEqual([texts(first), texts(second)], [['attic', 'cellar'], ['hall']]);
      assert.deepEqual([second.next, second.complete], [null, true]);
    });

    test('text, JSON and binary payloads are preserved', async (context) => {
      const client = connect(context);
      const topic = `${own}.payload`;
      const roundTrip = async (content) => {
        await client.data(PUBLISH, { topic, content, retain: true });
        const fields = 'text json base64 size contentType headers { name value }';
        const { retained } = await client.data(`{ retained(pattern: "${topic}") { messages { content { ${fields} } } } }`);
        return retained.messages[0].content;
      };
      const headers = [{ name: 'unit', value: 'celsius' }];
      assert.deepEqual(await roundTrip({ text: 'ü\n', headers }), { text: 'ü\n', json: null, base64: 'w7wK', size: 3, contentType: 'text/plain', headers });
      const json = { on: true, levels: [1, 2.5, null], total: 2 ** 40 };
      const document = await roundTrip({ json });
      assert.deepEqual([document.json, document.text, document.contentType], [json, JSON.stringify(json), 'application/json']);
      const bytes = await roundTrip({ base64: '/wA=', contentType: 'image/png' });
      assert.deepEqual(bytes, { text: null, json: null, base64: '/wA=', size: 2, contentType: 'image/png', headers: [] });
    });

    test('a subscription delivers retained values and then live messages', async (context) => {
      const client = connect(context);
      await publish(client, `${own}.live.door`, 'closed', true);
      const messages = client.start(MESSAGES, { pattern: `${own}.live.#` });
      assert.deepEqual(await messages.event(), delivery(`${own}.live.door`, 'closed', true));

      await mesh.nodes[1].run('publish', `${own}.live.door`, 'open');
      assert.deepEqual(await messages.event(), delivery(`${own}.live.door`, 'open', false));
      const texts = Array.from({ length: 10 }, (_, number) => String(number));
      for (const text of texts) await publish(client, `${own}.live.count`, text);
      for (const text of texts) assert.deepEqual(await messages.event(), delivery(`${own}.live.count`, text, false));

      messages.stop();
      await until('the gateway unsubscribes', async () => (await publish(client, `${own}.live.door`, 'closed')).publish.reached === 0);
    });

    test('a call reaches another node, and its failure spares the other fields', async (context) => {
      const client = connect(context);
      await mesh.nodes[1].serve(`${own}.upper`, (text) => text.toUpperCase());
      const { data, errors } = await client.request(`mutation {
        missing: call(procedure: "no.such") { text }
        upper: call(procedure: "${own}.upper", content: { text: "hello" }) { text }
      }`);
      assert.deepEqual(data, { missing: null, upper: { text: 'HELLO' } });
      assert.deepEqual(errors.map(({ path, extensions }) => [path, extensions.code]), [[['missing'], 'not_found']]);
    });

    test('a subscription follows shared state from creation to deletion', async (context) => {
      const client = connect(context);
      const name = `${own}.visits`;
      const changes = client.start(`subscription { state(name: "${name}") { kind count } }`);
      assert.equal(await changes.event(), null);

      const increment = `mutation { changeState(name: "${name}", change: INCREMENT, content: { json: 5 }) { created count } }`;
      assert.deepEqual(await client.data(increment), { changeState: { created: true, count: '5' } });
      assert.deepEqual(await changes.event(), { kind: 'COUNTER', count: '5' });
      await mesh.nodes[1].run('state', 'incr', name, '--by', '2');
      assert.deepEqual(await changes.event(), { kind: 'COUNTER', count: '7' });
      assert.deepEqual(await client.data(`{ state(name: "${name}") { count } }`), { state: { count: '7' } });

      assert.deepEqual(await client.data(`mutation { deleteState(name: "${name}") }`), { deleteState: true });
      assert.equal(await changes.event(), null);
    });

    test('registers, sets and maps are read through the fields of their kind', async (context) => {
      const client = connect(context);
      const name = `${own}.room`;
      const change = (kind, how, text) =>
        client.data(`mutation { changeState(name: "${name}", kind: ${kind}, change: ${how}, content: { text: "${text}" }) { created } }`);
      const fields = 'kind value { text } values { text } count elements { text } fields { name value { text } }';
      const read = async (kind) => (await client.data(`{ state(name: "${name}", kind: ${kind}) { ${fields} } }`)).state;
      const unset = { value: null, values: null, count: null, elements: null, fields: null };

      await mesh.nodes[0].run('state', 'set', name, 'green', '--field', 'colour');
      await change('LWW', 'SET', 'warm');
      await change('MV', 'SET', 'bright');
      await change('SET', 'ADD', 'desk');
      await change('SET', 'ADD', 'ceiling');
      await change('SET', 'REMOVE', 'desk');

      assert.deepEqual(await read('LWW'), { ...unset, kind: 'LWW', value: { text: 'warm' } });
      assert.deepEqual(await read('MV'), { ...unset, kind: 'MV', value: { text: 'bright' }, values: [{ text: 'bright' }] });
      assert.deepEqual(await read('SET'), { ...unset, kind: 'SET', elements: [{ text: 'ceiling' }] });
      assert.deepEqual(await read('MAP'), { ...unset, kind: 'MAP', fields: [{ name: 'colour', value: { text: 'green' } }] });
    });

    test('log entries are appended and read in pages', async (context) => {
      const client = connect(context);
      const query = `query ($from: Long) { log(name: "${own}.orders", from: $from, first: 1) { entries { offset content { text } } next end } }`;
      const { chair, table } = await client.data(`mutation {
        chair: append(log: "${own}.orders", content: { text: "chair" })
        table: append(log: "${own}.orders", content: { text: "table" })
      }`);
      const { log: first } = await client.data(query);
      const { log: second } = await client.data(query, { from: first.next });
      assert.deepEqual(first.entries, [{ offset: chair, content: { text: 'chair' } }]);
      assert.deepEqual(second.entries, [{ offset: table, content: { text: 'table' } }]);
      assert.equal(second.next, second.end);
    });

    test('invalid and oversized operations are refused, and the client remains usable', async (context) => {
      const client = connect(context);
      const aliases = (count, field) => Array.from({ length: count }, (_, number) => `a${number}: ${field}`).join(' ');
      const refusals = [
        ['{ retained(', /end of input/i],
        ['{ unknown }', /unknown/],
        ['subscription { messages { lost } }', /pattern/],
        [`{ ${aliases(21, '__typename')} }`, /20 top-level fields/],
        [`{ state(name: "a") { ${aliases(1_000, 'name')} } }`, /1000/],
        [`{ state(name: "a") { ${'fields { '.repeat(24)} name ${'} '.repeat(24)} } }`, /24/],
      ];
      for (const [query, message] of refusals) {
        const error = await client.start(query).error();
        assert.equal(error.code, 'invalid');
        assert.match(error.message, message);
      }
      await publish(client, `${own}.large`, 'x'.repeat(60_000), true);
      const repeated = `{ retained(pattern: "${own}.large") { messages { content { ${aliases(200, 'text')} } } } }`;
      assert.match((await client.start(repeated).error()).message, /response exceeds the limit/);
      assert.deepEqual(await client.data('{ __typename }'), { __typename: 'Query' });
    });

    test('durable messages resume after the node is killed', async (context) => {
      const node = await separateNode(context);
      const before = connect(context, node);
      const first = await subscribeDurably(before);
      for (const text of ['a', 'b', 'c']) await publish(before, 'meter.hall', text);
      assert.deepEqual(await first.event(), durableDelivery('1', 'a'));
      assert.deepEqual(await first.event(), durableDelivery('2', 'b'));
      assert.deepEqual(await before.data(ACKNOWLEDGE, { sequence: '1' }), { acknowledge: true });

      await node.kill();
      await node.start();
      const after = connect(context, node);
      assert.deepEqual(await after.data(ACKNOWLEDGE, { sequence: '2' }), { acknowledge: false });
      await publish(after, 'meter.hall', 'd');
      const resumed = after.start(DURABLE, { after: '2' });
      assert.deepEqual(await resumed.event(), durableDelivery('3', 'c'));
      assert.deepEqual(await resumed.event(), durableDelivery('4', 'd'));

      // Without `after`, a new consumer starts at the first unacknowledged message.
      assert.deepEqual(await after.data(ACKNOWLEDGE, { sequence: '3' }), { acknowledge: true });
      const successor = connect(context, node).start(DURABLE);
      assert.deepEqual(await successor.event(), durableDelivery('4', 'd'));
      assert.equal((await resumed.error()).code, 'conflict');

      assert.deepEqual(await after.data('mutation { deleteDurable(name: "archive") }'), { deleteDurable: true });
      assert.equal((await successor.error()).code, 'not_found');
    });

    test('the library reconnects by itself, and gets unacknowledged messages again', async (context) => {
      const node = await separateNode(context);
      const events = new EventEmitter();
      const restarted = once(events, 'restarted');
      const client = connect(context, node, { retry: () => restarted });
      const subscription = await subscribeDurably(client);
      await publish(client, 'meter.hall', 'a');
      assert.deepEqual(await subscription.event(), durableDelivery('1', 'a'));

      await node.kill();
      await node.start();
      events.emit('restarted');
      assert.deepEqual(await subscription.event(), durableDelivery('1', 'a'));
      await client.close();
    });

    test('a wrong password is refused, and removing a user ends its subscriptions', async (context) => {
      const node = await separateNode(context);
      await node.ask('PUT', '/v1/users', { name: 'anna', password: 'secret' });
      const refused = connect(context, node, { user: 'anna', password: 'wrong' }).request('{ __typename }');
      await assert.rejects(refused, (error) => (transport === 'graphql-ws' ? error.code === 4403 : error.response.status === 401));

      const anna = connect(context, node, { user: 'anna', password: 'secret' });
      await publish(anna, 'home.door', 'closed', true);
      const messages = anna.start(MESSAGES, { pattern: 'home.#' });
      await messages.event();
      await node.run('user', 'remove', 'anna');
      if (transport === 'graphql-ws') {
        await assert.rejects(messages.response(), (error) => error.code === 4403 && error.reason === 'the user was removed');
      } else {
        assert.deepEqual(await messages.error(), { code: 'forbidden', message: 'the user was removed' });
      }
    });

    test('the policy applies to every field, and to running subscriptions', async (context) => {
      const node = await separateNode(context);
      const setRights = async (file, rights) => {
        await writeFile(join(node.home, file), `${NODE_RIGHTS}[user.anna]\n${rights}\n`);
        await node.run('config', 'set', 'security.policy_file', join(node.home, file));
      };
      await node.ask('PUT', '/v1/users', { name: 'anna', password: 'secret' });
      await setRights('wide.toml', 'publish = ["home.#"]\nsubscribe = ["home.#"]');
      const anna = connect(context, node, { user: 'anna', password: 'secret' });
      const forbidden = [
        '{ retained(pattern: "office.door") { complete } }',
        '{ state(name: "office.door") { kind } }',
        '{ log(name: "office.door") { end } }',
        'mutation { publish(topic: "office.door", content: {}) { reached } }',
        'mutation { call(procedure: "office.door") { size } }',
        'mutation { changeState(name: "office.door", change: SET, content: { text: "open" }) { created } }',
        'mutation { deleteState(name: "office.door") }',
        'mutation { append(log: "office.door", content: { text: "open" }) }',
        'subscription { messages(pattern: "office.door") { lost } }',
        'subscription { messages(pattern: "#") { lost } }',
        'subscription { durableMessages(name: "archive", pattern: "home.#") { lost } }',
        'subscription { state(name: "office.door") { kind } }',
      ];
      for (const query of forbidden) assert.equal((await anna.start(query).error()).code, 'forbidden', query);

      await publish(anna, 'home.door', 'closed', true);
      const messages = anna.start(MESSAGES, { pattern: 'home.#' });
      assert.deepEqual(await messages.event(), delivery('home.door', 'closed', true));
      await setRights('narrow.toml', 'publish = ["home.#"]');
      assert.equal((await messages.error()).code, 'forbidden');
    });
  });
}
