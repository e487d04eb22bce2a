// Makes the style sheet's colours available to canvases, and stores the user's choice of light or dark mode.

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
