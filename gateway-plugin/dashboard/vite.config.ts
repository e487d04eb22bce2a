// Relative URLs let a reverse proxy serve the dashboard under any path. Nothing is inlined, because the content
// security policy forbids it.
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
