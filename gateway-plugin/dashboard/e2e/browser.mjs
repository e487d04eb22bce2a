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

/** Opens a page and collects its errors. `prepare` gets the page before it is loaded. */
export async function open(
  browser,
  url,
  { width = 1440, height = 900, scheme = 'light', scale = 1, settle = true, touch = false, prepare } = {},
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
  await prepare?.(page);
  await page.goto(url);
  if (settle)
    await page.waitForSelector(
      '#app[data-history="complete"]:is([data-connection="live"], [data-connection="playback"])',
      { timeout: 90_000 },
    );
  if (settle) await page.evaluate(() => new Promise(requestAnimationFrame));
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

/** Lists the visible texts that overlap another text, leave their cell or panel, are cut off, or break in the middle of a word. An ID may break only if it fills a whole line. */
export const layoutProblems = (page) => page.evaluate(findLayoutProblems);

/** Runs in the page. */
function findLayoutProblems() {
  const problems = [];
  const pieces = [];

  const rectsOf = (node, start, end) => {
    const range = document.createRange();
    range.setStart(node, start);
    range.setEnd(node, end);
    return [...range.getClientRects()];
  };

  /** Returns the part of a rectangle that no ancestor clips or scrolls away. */
  const visiblePart = ({ left, right, top, bottom }, element) => {
    const part = { left, right, top, bottom };
    for (let parent = element; parent; parent = parent.parentElement) {
      const { overflowX, overflowY } = getComputedStyle(parent);
      const box = parent.getBoundingClientRect();
      if (overflowX !== 'visible')
        Object.assign(part, { left: Math.max(part.left, box.left), right: Math.min(part.right, box.right) });
      if (overflowY !== 'visible')
        Object.assign(part, { top: Math.max(part.top, box.top), bottom: Math.min(part.bottom, box.bottom) });
    }
    return part;
  };

  // An ID is an inline block, which moves to a line of its own before it wraps.
  const mayWrap = (element) => element.matches('.id, .link a');

  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode;
    const element = node.parentElement;
    if (node.data.trim() === '' || !element.checkVisibility() || element.closest('.sr, .skip')) continue;

    for (const { 0: word, index } of node.data.matchAll(/\S+/g)) {
      const tops = rectsOf(node, index, index + word.length).map(({ top }) => top);
      if (Math.max(...tops) - Math.min(...tops) > 4 && !mayWrap(element))
        problems.push(`"${word}" is broken across lines`);
    }
    const { overflowX } = getComputedStyle(element);
    if (['hidden', 'clip'].includes(overflowX) && element.scrollWidth > element.clientWidth + 1)
      problems.push(`"${node.data}" is cut off`);

    const box = (element.closest('td, th, .aspect, .panel, .card, .incident') ?? document.body).getBoundingClientRect();
    for (const rect of rectsOf(node, 0, node.length)) {
      const part = visiblePart(rect, element);
      if (part.left >= part.right || part.top >= part.bottom) continue;
      if (part.left < box.left - 1 || part.right > box.right + 1) problems.push(`"${node.data}" leaves its box`);
      pieces.push({ node, ...part });
    }
  }

  // The rectangles of adjacent lines can touch.
  const overlap = (one, other) =>
    Math.min(one.right, other.right) - Math.max(one.left, other.left) > 1 &&
    Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top) > 4;
  for (const [index, piece] of pieces.entries()) {
    const other = pieces.slice(index + 1).find((next) => next.node !== piece.node && overlap(piece, next));
    if (other) problems.push(`"${piece.node.data}" overlaps "${other.node.data}"`);
  }

  if (document.documentElement.scrollWidth > innerWidth) problems.push('the page scrolls sideways');
  return problems;
}
