// Formats numbers, durations and times. A thin space separates a number from its unit, and a dash means unknown.
const THIN = '\u202f';
const MINUS = '\u2212';

/** Formats a number with up to two decimals. Larger numbers get fewer, and trailing zeros are dropped. */
function digits(value: number): string {
  const magnitude = Math.abs(value);
  let text: string;
  if (magnitude >= 100 || Number.isInteger(value)) text = value.toFixed(0);
  else if (magnitude >= 10) text = value.toFixed(1).replace(/\.0$/, '');
  else text = value.toFixed(2).replace(/\.?0+$/, '');
  return text.replace('-', MINUS);
}

export function pluralize(amount: number, singular: string, plural = `${singular}s`): string {
  return amount === 1 ? singular : plural;
}

/** Formats a count, such as "950", "12 k" or "34 M". */
export function count(value: number | null): string {
  if (value === null) return '–';
  const magnitude = Math.abs(value);
  if (magnitude >= 1e9) return `${digits(value / 1e9)}${THIN}G`;
  if (magnitude >= 1e6) return `${digits(value / 1e6)}${THIN}M`;
  if (magnitude >= 1e4) return `${digits(value / 1e3)}${THIN}k`;
  return magnitude >= 100 ? value.toFixed(0).replace('-', MINUS) : digits(value);
}

/** Formats a rate, such as "0.05/s", "4.2/s" or "130/s". */
export function rate(per_s: number | null): string {
  return per_s === null ? '–' : `${count(per_s < 1 ? per_s : Math.round(per_s * 10) / 10)}/s`;
}

export function modelName(name: string): string {
  return name === '*' ? 'Any model' : name;
}

export function bytes(value: number | null): string {
  if (value === null) return '–';
  if (value < 1000) return `${value.toFixed(0)}${THIN}B`;
  if (value < 1e6) return `${digits(value / 1e3)}${THIN}kB`;
  return value < 1e9 ? `${digits(value / 1e6)}${THIN}MB` : `${digits(value / 1e9)}${THIN}GB`;
}

export function byteRate(per_s: number | null): string {
  return per_s === null ? '–' : `${bytes(per_s)}/s`;
}

/** Formats a duration, such as "3 ms", "1.2 s", "4 min 3 s" or "2 h 5 min". */
export function duration(ms: number | null): string {
  if (ms === null) return '–';
  if (ms < 1000) return `${digits(ms < 10 ? ms : Math.round(ms))}${THIN}ms`;
  const seconds = ms / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)}${THIN}s`;
  if (seconds < 60) return `${Math.floor(seconds)}${THIN}s`;

  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(seconds / 3600);
  const days = Math.floor(seconds / DAY_S);
  if (minutes < 60) return `${minutes}${THIN}min ${Math.floor(seconds % 60)}${THIN}s`;
  return hours < 48 ? `${hours}${THIN}h ${minutes % 60}${THIN}min` : `${days}${THIN}d ${hours % 24}${THIN}h`;
}

/** Formats a duration briefly enough for a chart's axis. */
export function durationTick(ms: number): string {
  return ms < 1000 ? duration(ms) : `${count(ms / 1000)} s`;
}

/** Formats a ratio as a percentage with one decimal, except for 0 % and 100 %. */
export function percent(ratio: number | null): string {
  return ratio === null ? '–' : `${(ratio * 100).toFixed(ratio > 0.0005 && ratio < 0.9995 ? 1 : 0)}${THIN}%`;
}

export function wholePercent(ratio: number | null): string {
  return ratio === null ? '–' : `${Math.round(ratio * 100)}${THIN}%`;
}

const pad = (value: number, width = 2): string => String(value).padStart(width, '0');

/** Formats a time: local time of day, or seconds since the start of a simulation. */
export function moment(t_ms: number, simulated: boolean, precise = true): string {
  if (simulated) {
    const seconds = t_ms / 1000;
    return `${precise ? seconds.toFixed(2) : String(Math.round(seconds * 1000) / 1000)}${THIN}s`;
  }
  const date = new Date(t_ms);
  const clock = `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
  return precise ? `${clock}.${Math.floor(date.getMilliseconds() / 100)}` : clock;
}

/** Formats a local date, as in "2027-01-09". */
export function day(t_ms: number): string {
  const date = new Date(t_ms);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
}

const DAY_S = 86_400;
const STEPS_S = [
  0.1,
  0.2,
  0.5,
  1,
  2,
  5,
  10,
  15,
  30,
  60,
  120,
  300,
  600,
  900,
  1800,
  3600,
  7200,
  10_800,
  21_600,
  43_200,
  DAY_S,
];
export const TICKS_MAX = 200;

/** Returns the smallest round tick interval of at least `min_s` seconds. */
function tickStep(min_s: number): number {
  return STEPS_S.find((step) => step >= min_s) ?? DAY_S * 2 ** Math.ceil(Math.log2(min_s / DAY_S));
}

/** Returns up to `TICKS_MAX` round times for an axis, at least `spacing_px` apart and aligned to `zero_ms`. */
export function ticks(from_ms: number, to_ms: number, width_px: number, spacing_px: number, zero_ms: number): number[] {
  // The negated comparisons also reject NaN.
  const span = to_ms - from_ms;
  if (!(span > 0) || !Number.isFinite(span) || !(width_px >= 2)) return [];

  const step = tickStep((span / 1000) * Math.max(spacing_px / width_px, 1 / (TICKS_MAX - 1))) * 1000;
  const first = Math.ceil((from_ms - zero_ms) / step) * step + zero_ms;
  const times: number[] = [];
  for (let index = 0; index < TICKS_MAX; index += 1) {
    const t = first + index * step;
    if (!(t <= to_ms)) break;

    // With huge timestamps, adding a step can be lost to rounding, which would repeat a tick.
    if (times.length === 0 || t > (times[times.length - 1] ?? t)) times.push(t);
  }
  return times;
}
