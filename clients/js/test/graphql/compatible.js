// Takes the files of an earlier and a later schema, and fails if the later one would break a client.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

import { buildSchema, findBreakingChanges } from 'graphql';

const [earlier, later] = process.argv.slice(2).map((file) => buildSchema(readFileSync(file, 'utf8')));
assert.deepEqual(findBreakingChanges(earlier, later), []);
