// Builds the page into `server/dist`, which is committed. With `--check`, changes nothing and fails if it is out of date.
import { copyFileSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, relative } from 'node:path';
import { fileURLToPath } from 'node:url';
import { gzipSync } from 'node:zlib';
import { build } from 'vite';

const GZIPPED_BYTES_MAX = 120_000;
const ROOT = fileURLToPath(new URL('..', import.meta.url));
const DIST = join(ROOT, 'server/dist');

/**
 * Builds the page into a folder.
 * @param {string} folder
 * @returns {Promise<void>}
 */
async function buildInto(folder) {
  await build({ root: ROOT, logLevel: 'warn', build: { outDir: folder, emptyOutDir: true } });
  // The licence of uPlot must be distributed with the bundle.
  copyFileSync(join(ROOT, 'node_modules/uplot/LICENSE'), join(folder, 'assets/uplot-license.txt'));
}

/**
 * Returns the contents of all files below a folder, by their relative paths.
 * @param {string} folder
 * @returns {Map<string, Buffer>}
 */
function readFiles(folder) {
  const entries = readdirSync(folder, { recursive: true, withFileTypes: true });
  const paths = entries.filter((entry) => entry.isFile()).map((entry) => join(entry.parentPath, entry.name));
  return new Map(paths.map((path) => [relative(folder, path), readFileSync(path)]));
}

/**
 * Returns the paths of the committed files that differ from a new build.
 * @returns {Promise<string[]>}
 */
async function outdatedFiles() {
  const folder = mkdtempSync(join(tmpdir(), 'covey-page-'));
  try {
    await buildInto(folder);
    const built = readFiles(folder);
    const committed = readFiles(DIST);
    const paths = new Set([...built.keys(), ...committed.keys()]);
    return [...paths].filter((path) => built.get(path)?.toString() !== committed.get(path)?.toString());
  } finally {
    rmSync(folder, { recursive: true });
  }
}

if (process.argv.includes('--check')) {
  const outdated = await outdatedFiles();
  if (outdated.length > 0) {
    console.error(
      `The built page is out of date: ${outdated.join(', ')}. Run \`make dashboard\`, and commit the result.`,
    );
    process.exit(1);
  }
} else {
  await buildInto(DIST);
}

let gzippedBytes = 0;
for (const content of readFiles(DIST).values()) gzippedBytes += gzipSync(content).length;
console.log(`The page takes ${gzippedBytes} of at most ${GZIPPED_BYTES_MAX} bytes gzipped.`);
if (gzippedBytes > GZIPPED_BYTES_MAX) process.exit(1);
