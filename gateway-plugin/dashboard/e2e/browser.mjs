// Starts Chromium, and collects errors, policy violations and requests to other origins.
import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { chromium } from 'playwright-core';

export const CHROMIUM = process.env.CHROMIUM ?? '/usr/bin/chromium';
export const ARGS = [
  '--no-sandbox',
  '--disable-gpu',
  '--disable-quic',
  '--no-first-run',
  '--disable-background-networking',
  '--disable-component-update',
  '--disable-sync',
];

export async function launch() {
  if (!existsSync(CHROMIUM)) throw new Error(`no Chromium at ${CHROMIUM}: install it, or set CHROMIUM`);
  return chromium.launch({ executablePath: CHROMIUM, args: ARGS });
}

/** Opens a page and collects its errors. */
export async function open(
  browser,
  url,
  { width = 1440, height = 900, scheme = 'light', scale = 1, settle = true, touch = false } = {},
) {
  const context = await browser.newContext({
    viewport: { width, height },
    colorScheme: scheme,
    deviceScaleFactor: scale,
    reducedMotion: 'reduce',
    hasTouch: touch,
  });
  const page = await context.newPage();
  const wrong = [];
  const origin = new URL(url).origin;
  await page.addInitScript(() =>
    document.addEventListener('securitypolicyviolation', (event) =>
      console.error(
        `policy violated: ${event.violatedDirective} ${event.blockedURI} ${event.sourceFile ?? ''}:${event.lineNumber ?? ''}`,
      ),
    ),
  );
  page.on('console', (message) => {
    if (['error', 'warning'].includes(message.type())) wrong.push(`console ${message.type()}: ${message.text()}`);
  });
  page.on('pageerror', (error) => wrong.push(`error: ${error.stack ?? error.message}`));
  page.on('request', (request) => {
    if (
      !request.url().startsWith(`${origin}/`) &&
      !request.url().startsWith('data:') &&
      !request.url().startsWith('blob:')
    )
      wrong.push(`request to ${request.url()}`);
  });
  await page.goto(url);
  if (settle)
    await page.waitForSelector('#app:is([data-connection="live"], [data-connection="playback"])', { timeout: 15_000 });
  return { page, wrong, close: () => context.close() };
}

export const PAGES = ['overview', 'convergence', 'workers', 'tenants', 'requests'];

/** Selects the tab of a page, and waits until the page is drawn. */
export async function visit(page, name) {
  await page.locator(`.tabs a[href="#/${name}"]`).click();
  await page.waitForSelector(`main[data-page="${name}"]`);
  await page.evaluate(() => new Promise(requestAnimationFrame));
}

export const word = (page) => page.getAttribute('#verdict', 'data-word');

/** Waits until the first screen satisfies `wanted`, and returns its content. */
export async function until(page, what, deadline, wanted) {
  for (; ; await page.waitForTimeout(200)) {
    const shown = await firstScreen(page);
    if (wanted(shown)) return shown;
    assert.ok(performance.now() < deadline, `timeout for ${what}; the page shows ${JSON.stringify(shown, null, 1)}`);
  }
}

const firstScreen = (page) =>
  page.evaluate(() => ({
    serving: document.querySelector('#serving').dataset.word,
    verdict: document.querySelector('#verdict').dataset.word,
    reason: document.querySelector('#verdict .why').textContent,
    incidents: [...document.querySelectorAll('.incident')].map((row) => ({
      kind: row.dataset.kind,
      isOnScreen: row.offsetHeight > 0 && row.getBoundingClientRect().bottom <= innerHeight,
      ...Object.fromEntries(
        ['what', 'where', 'since', 'effect', 'action'].map((part) => [part, row.querySelector(`.${part}`).textContent]),
      ),
    })),
  }));
