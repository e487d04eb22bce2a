// Makes the style sheet's colours available to canvases, and stores the user's choice of light or dark mode.
//
// Groups of in-sync gateways use the colour-blind-safe Okabe–Ito palette. Quantities use either a single-hue ramp (for
// replication lag) or the cividis palette (for heat maps).

export type ThemeChoice = 'auto' | 'light' | 'dark';

export interface Theme {
  dark: boolean;
  ink: string;
  muted: string;
  faint: string;
  line: string;
  panel: string;
  inset: string;
  accent: string;
  bad: string;
  warn: string;
  good: string;
  series: string[];
  font: string;
}

type Rgb = [number, number, number];

const STORAGE_KEY = 'covey-theme';
const LAG_RAMP: Record<'light' | 'dark', Rgb[]> = {
  light: [
    [237, 243, 250],
    [190, 214, 238],
    [112, 164, 214],
    [37, 99, 168],
    [9, 43, 92],
  ],
  dark: [
    [27, 37, 50],
    [30, 66, 112],
    [44, 110, 178],
    [106, 169, 232],
    [205, 230, 255],
  ],
};
const CIVIDIS: Rgb[] = [
  [0, 34, 78],
  [53, 69, 108],
  [102, 105, 112],
  [148, 142, 119],
  [200, 184, 102],
  [254, 232, 56],
];
/** The Okabe–Ito palette without black, as pairs for light and dark mode. */
const GROUP_COLOURS: [string, string][] = [
  ['#0072b2', '#56a6dc'],
  ['#e69f00', '#e69f00'],
  ['#009e73', '#1fb58b'],
  ['#cc79a7', '#d98fb8'],
  ['#d55e00', '#ee7a2b'],
  ['#56b4e9', '#7cc8f2'],
  ['#f0e442', '#f0e442'],
];

let cached: Theme | null = null;

export function savedTheme(): ThemeChoice {
  try {
    const saved = localStorage.getItem(STORAGE_KEY);
    return saved === 'light' || saved === 'dark' ? saved : 'auto';
  } catch {
    return 'auto';
  }
}

/** Saves and applies the user's choice. */
export function chooseTheme(choice: ThemeChoice): void {
  try {
    if (choice === 'auto') localStorage.removeItem(STORAGE_KEY);
    else localStorage.setItem(STORAGE_KEY, choice);
  } catch {
    // Without storage, the choice applies until the page is reloaded.
  }
  applyTheme(choice);
}

export function applyTheme(choice: ThemeChoice): void {
  if (choice === 'auto') delete document.documentElement.dataset['theme'];
  else document.documentElement.dataset['theme'] = choice;
  cached = null;
}

export function invalidateTheme(): void {
  cached = null;
}

export function theme(): Theme {
  cached ??= readTheme();
  return cached;
}

/** Resolves the CSS colour variables to RGB values, by applying each one to a temporary element. */
function readTheme(): Theme {
  const probe = document.createElement('span');
  document.body.append(probe);
  const colour = (name: string): string => {
    probe.style.color = `var(--${name})`;
    return getComputedStyle(probe).color;
  };

  const panel = colour('panel');
  const resolved: Theme = {
    dark: luminance(parseRgb(panel)) < 0.3,
    ink: colour('ink'),
    muted: colour('muted'),
    faint: colour('faint'),
    line: colour('line'),
    panel,
    inset: colour('inset'),
    accent: colour('accent'),
    bad: colour('bad'),
    warn: colour('warn'),
    good: colour('good'),
    series: [1, 2, 3, 4, 5].map((number) => colour(`series-${number}`)),
    font: getComputedStyle(document.body).fontFamily,
  };

  probe.remove();
  return resolved;
}

function parseRgb(colour: string): Rgb {
  const [r = 0, g = 0, b = 0] = (colour.match(/[\d.]+/g) ?? []).map(Number);
  return [r, g, b];
}

function luminance([r, g, b]: Rgb): number {
  return (0.2126 * r + 0.7152 * g + 0.0722 * b) / 255;
}

/** Interpolates linearly between evenly spaced colour stops. `fraction` ranges from 0 to 1. */
function ramp(stops: Rgb[], fraction: number): Rgb {
  const position = Math.max(0, Math.min(1, fraction)) * (stops.length - 1);
  const index = Math.min(stops.length - 2, Math.floor(position));
  const from = stops[index] ?? [0, 0, 0];
  const to = stops[index + 1] ?? [0, 0, 0];
  return from.map((start, channel) => Math.round(start + ((to[channel] ?? 0) - start) * (position - index))) as Rgb;
}

const css = ([r, g, b]: Rgb): string => `rgb(${r} ${g} ${b})`;

/** Returns the fill for a lag of `ops` updates on a logarithmic scale, and a text colour that is legible on it. */
export function lagColour(ops: number, opsMax: number): { fill: string; text: string } {
  const { dark } = theme();
  const rgb = ramp(LAG_RAMP[dark ? 'dark' : 'light'], Math.log1p(ops) / Math.log1p(Math.max(10, opsMax)));
  return { fill: css(rgb), text: luminance(rgb) > 0.5 ? '#0b1522' : '#ffffff' };
}

/** Returns the heat map colour for an intensity from 0 to 1. */
export function heatColour(fraction: number): string {
  return css(ramp(CIVIDIS, theme().dark ? fraction : 1 - fraction));
}

export function groupColour(group: number): string {
  const pair = GROUP_COLOURS[group % GROUP_COLOURS.length] ?? ['#888', '#888'];
  return pair[theme().dark ? 1 : 0];
}

/** Returns a group's label: A to Z, then A1 to Z1, and so on. */
export function groupLetter(group: number): string {
  return String.fromCharCode(65 + (group % 26)) + (group >= 26 ? String(Math.floor(group / 26)) : '');
}

const KNOWN_VERDICTS = new Set([
  'converged',
  'converging',
  'degraded',
  'diverged',
  'partitioned',
  'served',
  'waiting',
  'slow',
  'failing',
  'outage',
]);

/** Returns a verdict's name in the style sheet. A verdict from a newer gateway version is styled as `unknown`. */
export function verdictClass(word: string): string {
  return KNOWN_VERDICTS.has(word) ? word : 'unknown';
}
