// Type-checks and compiles the conformance plugin and each example into `build/`.

import { readdirSync } from 'node:fs';
import { basename } from 'node:path';

import asc from 'assemblyscript/asc';

for (const folder of ['conformance', ...readdirSync('examples').map((name) => `examples/${name}`)]) {
  const module = `build/${basename(folder)}.wasm`;
  const options = [`${folder}/plugin.ts`, '--config', 'sdk/asconfig.json', '--outFile', module];
  const { error } = await asc.main(options, { stdout: process.stdout, stderr: process.stderr });
  if (error) throw error;
}
