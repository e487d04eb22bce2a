// Build configuration. Relative URLs allow any path of a proxy. Inline content is not allowed by the content security policy.
import { defineConfig } from 'vite';
import { runbook } from './tools/runbook.mjs';

export default defineConfig({
  base: './',
  plugins: [runbook()],
  build: {
    target: 'es2022',
    cssTarget: ['chrome123', 'firefox120', 'safari17.5'],
    modulePreload: { polyfill: false },
    assetsInlineLimit: 0,
    reportCompressedSize: false,
  },
  server: { host: '127.0.0.1', proxy: { '/api': 'http://127.0.0.1:9099' } },
});
