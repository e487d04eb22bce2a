// `make check-search`: types common search terms into the built documentation site, in Chromium, and checks that the
// right page is among the first three results.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { launch } from '../../dashboard/e2e/browser.mjs';

const RANK_MAX = 3;

const EXPECTED_PAGES = {
  autoscaling: 'autoscaling',
  backpressure: 'overload',
  'circuit breaker': 'failures',
  failover: 'failures',
  'high availability': 'gateways',
  ITL: 'troubleshooting',
  LMCache: 'engines',
  'load shedding': 'overload',
  'multi-tenancy': 'teams',
  multimodal: 'engines',
  observability: 'operations',
  'P/D': 'engines',
  quota: 'teams',
  'rate limit': 'teams',
  tracing: 'operations',
  troubleshooting: 'troubleshooting',
  TTFT: 'troubleshooting',
  'admission control': 'overload',
  'hit rate': 'troubleshooting',
};

/** Returns the names of the pages that the site finds for a term, best match first. */
async function search(browser, siteUrl, term) {
  const page = await browser.newPage();
  await page.goto(`${siteUrl}?q=${encodeURIComponent(term)}`);
  await page.locator('.md-search-result__meta', { hasText: 'matching document' }).waitFor();

  const links = page.locator('.md-search-result__item > a:first-child');
  const paths = await links.evaluateAll((anchors) => anchors.map((anchor) => anchor.pathname));
  await page.close();

  return paths.map((path) => path.replaceAll('/', '') || 'index');
}

const serverArguments = ['-u', '-m', 'http.server', '--bind', '127.0.0.1', '--directory', 'target/site', '0'];
const server = spawn('python3', serverArguments, { stdio: ['ignore', 'pipe', 'ignore'] });
process.on('exit', () => server.kill());
const [greeting] = await once(server.stdout, 'data');
const [siteUrl] = String(greeting).match(/http:[^)]+/);

const browser = await launch();
let failures = 0;
for (const [term, expected] of Object.entries(EXPECTED_PAGES)) {
  const results = await search(browser, siteUrl, term);
  const best = results.slice(0, RANK_MAX);

  if (best.includes(expected)) {
    console.log(`ok      ${term}: ${best.join(', ')}`);
  } else {
    console.log(`FAILED  ${term}: expected ${expected}, but found ${best.join(', ') || 'nothing'}`);
    failures += 1;
  }
}

await browser.close();
process.exit(failures === 0 ? 0 : 1);
