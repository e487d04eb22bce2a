// Starts Chromium, and collects errors, policy violations and requests to other origins.
import { existsSync } from 'node:fs';
import { chromium } from 'playwright-core';

export const CHROMIUM = process.env.CHROMIUM ?? '/usr/bin/chromium';
const ARGS = ['--no-sandbox', '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'];

export async function launch() {
  if (!existsSync(CHROMIUM)) throw new Error(`no Chromium at ${CHROMIUM}: install it, or set CHROMIUM`);
  return chromium.launch({ executablePath: CHROMIUM, args: ARGS });
}

/** Opens a page and collects its errors. */
export async function open(browser, url, { width = 1440, height = 900, scheme = 'light', scale = 1, settle = true, touch = false } = {}) {
  const context = await browser.newContext({ viewport: { width, height }, colorScheme: scheme, deviceScaleFactor: scale, reducedMotion: 'reduce', hasTouch: touch });
  const page = await context.newPage();
  const wrong = [];
  const origin = new URL(url).origin;
  await page.addInitScript(() => document.addEventListener('securitypolicyviolation', (event) => console.error(`policy violated: ${event.violatedDirective} ${event.blockedURI} ${event.sourceFile ?? ''}:${event.lineNumber ?? ''}`)));
  page.on('console', (message) => { if (['error', 'warning'].includes(message.type())) wrong.push(`console ${message.type()}: ${message.text()}`); });
  page.on('pageerror', (error) => wrong.push(`error: ${error.stack ?? error.message}`));
  page.on('request', (request) => { if (!request.url().startsWith(`${origin}/`) && !request.url().startsWith('data:') && !request.url().startsWith('blob:')) wrong.push(`request to ${request.url()}`); });
  await page.goto(url);
  if (settle) await page.waitForSelector('#incidents[data-count]', { state: 'attached', timeout: 15_000 });
  return { page, wrong, close: () => context.close() };
}

/** Opens the protocol details. */
export const details = (page) => page.locator('#details > summary').click();

export const word = (page) => page.getAttribute('#verdict', 'data-word');
