// Checks the GraphQL endpoint against the specifications, and the documentation against the schema.

import assert from 'node:assert/strict';
import { readFile, writeFile } from 'node:fs/promises';
import { test } from 'node:test';

import { buildClientSchema, getIntrospectionQuery, parse, printSchema, validate, validateSchema } from 'graphql';
import { auditServer } from 'graphql-http';

import { gateway } from '../fixture.js';

const SCHEMA = new URL('../../../../docs/schema.graphql', import.meta.url);
const MANUAL = new URL('../../../../docs/reference/graphql.md', import.meta.url);
const EXAMPLE = new URL('../../example/graphql.js', import.meta.url);

const endpoint = () => `http://${gateway}/v1/graphql`;

test('GraphQL passes every audit of graphql-http', async (context) => {
  const results = await auditServer({ url: endpoint() });
  const failures = results.filter(({ status }) => status !== 'ok').map(({ id, name, reason }) => `${id} ${name}: ${reason}`);
  assert.deepEqual(failures, []);
  for (const level of ['MUST', 'SHOULD', 'MAY']) {
    const passed = results.filter(({ name }) => name.startsWith(level)).length;
    assert.ok(passed > 0, `no ${level} audit ran`);
    context.diagnostic(`${passed} ${level} audits passed`);
  }
});

test('docs/schema.graphql matches the introspected schema', async () => {
  const schema = await introspect();
  assert.deepEqual(validateSchema(schema), []);
  const printed = `${printSchema(schema)}\n`;
  if (process.env.MACULA_UPDATE_DOCS === '1') await writeFile(SCHEMA, printed);
  assert.ok((await readFile(SCHEMA, 'utf8')) === printed, 'docs/schema.graphql is outdated: run this test with MACULA_UPDATE_DOCS=1');
});

test('GraphQL introspection supports the optional fields that tools request', async () => {
  const options = { specifiedByUrl: true, directiveIsRepeatable: true, schemaDescription: true, inputValueDeprecation: true, oneOf: true };
  assert.deepEqual(validateSchema(await introspect(options)), []);
});

test('docs/reference/graphql.md has a valid example of every top-level field', async () => {
  const schema = await introspect();
  const shown = validOperations(schema, await readFile(MANUAL, 'utf8')).flatMap(({ operation, selectionSet }) =>
    selectionSet.selections.map(({ name }) => `${operation} ${name.value}`),
  );
  const all = ['query', 'mutation', 'subscription'].flatMap((operation) =>
    Object.keys(schema.getRootType(operation).getFields()).map((field) => `${operation} ${field}`),
  );
  assert.deepEqual(all.filter((field) => !shown.includes(field)), []);
});

test('the operations of the GraphQL example are valid', async () => {
  const operations = validOperations(await introspect(), await readFile(EXAMPLE, 'utf8'));
  assert.deepEqual(operations.map(({ operation }) => operation), ['subscription', 'mutation']);
});

async function introspect(options) {
  const body = JSON.stringify({ query: getIntrospectionQuery(options) });
  const response = await fetch(endpoint(), { method: 'POST', headers: { 'content-type': 'application/json' }, body });
  const { data, errors } = await response.json();
  assert.equal(errors, undefined);
  return buildClientSchema(data);
}

/** Validates the documents in a page or script, and returns their operations. */
function validOperations(schema, text) {
  return documents(text).flatMap((source) => {
    const document = parse(source);
    assert.deepEqual(validate(schema, document).map(({ message }) => `${message} in ${source}`), []);
    return document.definitions.filter(({ kind }) => kind === 'OperationDefinition');
  });
}

/** Returns the GraphQL documents in fenced blocks, marked template literals and curl commands. */
function documents(text) {
  const find = (pattern) => Array.from(text.matchAll(pattern), ([, found]) => found);
  const commands = [...find(/--json '(.*?)'/g).map((body) => JSON.parse(body).query), ...find(/--data-urlencode 'query=(.*?)'/g)];
  assert.equal(commands.length, find(/^\$ (curl) /gm).length, 'each curl command needs `--json` or `--data-urlencode`');
  return [...find(/^```graphql\n(.*?)^```/gms), ...find(/\/\* GraphQL \*\/ `(.*?)`/gs), ...commands];
}
