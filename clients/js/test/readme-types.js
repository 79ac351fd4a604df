// Type-checks the examples of the README as strict TypeScript, for browsers and for Node.js.

import { execFileSync } from 'node:child_process';
import { copyFileSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';

const FOLDER = 'node_modules/.readme';
const CONTEXT = `import type { Mesh } from './macula.js';
declare const mesh: Mesh;
declare function save(...values: unknown[]): Promise<void>;
`;

rmSync(FOLDER, { recursive: true, force: true });
mkdirSync(FOLDER);
copyFileSync('macula.d.ts', `${FOLDER}/macula.d.ts`);
writeFileSync(`${FOLDER}/package.json`, '{"type":"module"}');
const files = [...readFileSync('README.md', 'utf8').matchAll(/```js\n(.*?)```/gs)].map(([, block], number) => {
  writeFileSync(`${FOLDER}/${number}.ts`, block.startsWith('import') ? block : CONTEXT + block);
  return `${number}.ts`;
});
for (const lib of [['es2022', 'dom'], ['es2022']]) {
  const compilerOptions = { strict: true, noEmit: true, module: 'nodenext', target: 'es2022', types: ['node'], lib };
  writeFileSync(`${FOLDER}/tsconfig.json`, JSON.stringify({ compilerOptions, files }));
  execFileSync('tsc', ['--project', FOLDER], { stdio: 'inherit' });
}
