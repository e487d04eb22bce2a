// A Vite plugin that renders the runbook into the bundle. Every gateway then serves the runbook of its own version, even
// in a network without internet access. The module `virtual:runbook` exports the page's URL.
import { readFileSync } from 'node:fs';
import { basename } from 'node:path';
import { Marked } from 'marked';

const MODULE = 'virtual:runbook';
const read = (path) => readFileSync(new URL(path, import.meta.url), 'utf8');

const markdown = new Marked({
  renderer: {
    heading({ text, tokens, depth }) {
      const id = text.toLowerCase().replaceAll(' ', '-');
      return `<h${depth} id="${id}">${this.parser.parseInline(tokens)}</h${depth}>\n`;
    },
    // The other guides are not bundled, so a link to one becomes its file name.
    link({ href, tokens }) {
      if (!href.includes('.md')) return false;
      return `${this.parser.parseInline(tokens)} <small>(see ${basename(href).split('#')[0]})</small>`;
    },
    html: () => '',
  },
});

export function runbook() {
  return {
    name: 'runbook',
    resolveId: (id) => (id === MODULE ? `\0${MODULE}` : null),
    load(id) {
      if (id !== `\0${MODULE}`) return null;
      // Only a build can emit files.
      if (this.environment.mode !== 'build') return 'export default "runbook.html"';

      for (const name of ['document.css', 'document.js'])
        this.emitFile({ type: 'asset', name, source: read(`../src/${name}`) });
      const source = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Covey runbook</title>
<link rel="stylesheet" href="document.css">
<script src="document.js"></script>
${markdown.parse(read('../../docs/runbook.md'))}`;

      const page = this.emitFile({ type: 'asset', name: 'runbook.html', source });
      return `export default ${JSON.stringify(this.getFileName(page))}`;
    },
  };
}
