// The five aspects of a model as text and bars: goodput, time, computed tokens, headroom and cache size.
import { count, duration, percent, wholePercent } from '../format';
import type { Term } from '../glossary';
import { CAUSES } from '../results';
import type { ModelView, ResultsView } from '../snapshot';

/** Smallest difference that counts, in points. The curve is an estimate with an error of up to 2 points. */
const POINTS_MIN = 3;
const FRACTIONS: Record<number, string> = { 0.25: '¼', 0.5: '½' };
const CAUSE_LABELS = { new: 'New content', evicted: 'Evicted', elsewhere: 'At another worker', lost: 'Lost with a worker' };

export interface Bar {
  label: string;
  text: string;
  /** Length from 0 to 1. Without it, only the text is shown. */
  share?: number;
}

export interface Aspect {
  value: string;
  unit: string;
  isAlarm?: boolean;
  bars: Bar[];
  note?: string;
}

export interface AspectSpec {
  term: Term;
  title: string;
  window: string;
  /** Returns a sentence if there is no data. */
  of(model: ModelView): Aspect | string;
}

export const ASPECTS: AspectSpec[] = [
  { term: 'goodput', title: 'Goodput', window: 'ended requests, last minute', of: goodput },
  { term: 'phases', title: 'Where the time goes', window: 'mean of ended requests, last minute', of: phases },
  { term: 'computed', title: 'Why tokens were computed', window: 'last minute', of: computed },
  { term: 'headroom', title: 'Headroom', window: 'at the present traffic', of: headroom },
  { term: 'cache curve', title: 'What if caches were resized', window: 'cached share, about the last 20 min', of: whatIf },
];

export function missesSlo({ results, slo }: ModelView): boolean {
  return results.goodput_share !== null && results.goodput_share < slo.share;
}

export function lacksWorkers(model: ModelView): boolean {
  return (model.headroom?.needed_workers ?? 0) > model.eligible_workers;
}

function goodput(model: ModelView): Aspect {
  const { results, slo } = model;
  const isAlarm = missesSlo(model);
  const bars = [
    { label: 'Target', text: `${count(slo.share * 100)} % of requests` },
    { label: 'First token', text: `≤ ${duration(slo.ttft_ms)}` },
    { label: 'per 1,000 prompt tokens', text: `+ ${duration(slo.ttft_per_1000_tokens_ms)}` },
    { label: 'Each output token', text: `≤ ${duration(slo.time_per_output_token_ms)}` },
  ];
  const note = results.abandoned_share ? `Clients abandoned ${percent(results.abandoned_share)} before the first token.` : '';
  return { value: percent(results.goodput_share), unit: isAlarm ? 'within the SLO: too few' : 'within the SLO', isAlarm, bars, note };
}

function phases({ results: { time_ms }, queue }: ModelView): Aspect | string {
  if (!time_ms) return 'No request has completed.';
  const total_ms = time_ms.queue + time_ms.first_token + time_ms.decoding;
  const bar = (label: string, ms: number): Bar => ({ label, text: duration(Math.round(ms)), share: ms && ms / total_ms });
  const bars = [bar('Gateway queue', time_ms.queue), bar('Engine, first token', time_ms.first_token), bar('Decoding', time_ms.decoding)];
  const note = queue.for_room > 0 ? `Requests that wait for room in a cache now: ${count(queue.for_room)}.` : '';
  return { value: duration(total_ms), unit: 'per request', bars, note };
}

function computed({ results: { computed: shares, computed_tokens_per_s, changed_start: start } }: ModelView): Aspect | string {
  if (!shares) return 'No computed tokens were measured.';
  const bars = CAUSES.map((cause) => shareBar(CAUSE_LABELS[cause], shares[cause]));
  const note = start ? `${wholePercent(start.share)} of the prompt tokens miss because prompts differ near token ${count(start.position_tokens)}.` : '';
  return { value: count(Math.round(computed_tokens_per_s)), unit: 'prompt tokens/s', bars, note };
}

export function headroom(model: ModelView): Aspect | string {
  if (!model.headroom) return 'Not measured yet.';
  const { compute_share, cache_share, needed_workers, limit, cheapest_worker } = model.headroom;
  const needed = Math.ceil(needed_workers);
  const bars = [shareBar('Compute in use', compute_share), shareBar('Caches in use', cache_share), { label: 'Limited by', text: limit }];
  const isAlarm = lacksWorkers(model);
  if (cheapest_worker !== null && !isAlarm) bars.push({ label: 'Cheapest to remove', text: cheapest_worker });
  return { value: count(needed), unit: `worker${needed === 1 ? '' : 's'} needed, ${count(model.eligible_workers)} available`, isAlarm, bars };
}

/** Returns the curve relative to the present size. Its absolute ratio has another window than the cached share, and would contradict it. */
export function whatIf({ curve }: ModelView): Aspect | string {
  const present = curve?.points.find(([multiple]) => multiple === 1)?.[1];
  if (!curve || present === undefined) return 'Not estimated yet: it needs more traffic, and caches of a known size.';
  const points = (ratio: number): number => Math.round((ratio - present) * 100);
  const bars = curve.points.filter(([multiple]) => multiple !== 1).map(([multiple, ratio]) => ({
    label: `${FRACTIONS[multiple] ?? multiple}× memory`,
    text: change(points(ratio)),
    share: ratio,
  }));
  const pays = curve.points.some(([, ratio]) => points(ratio) >= POINTS_MIN);
  return { value: count(curve.capacity_tokens), unit: 'tokens of cache now', bars, note: `More memory would ${pays ? 'add hits' : 'not pay'}.` };
}

/** Returns what routing by the mesh would change; `null` outside shadow mode. */
export function shadow({ shadow_selected_share: selected, shadow_mesh_share: mesh }: ResultsView): string | null {
  if (selected === null || mesh === null) return null;
  return `routing by the mesh would find ${wholePercent(mesh)} of the prompt tokens of the last minute cached, instead of ${wholePercent(selected)}.`;
}

function change(points: number): string {
  const size = Math.abs(points);
  return size === 0 ? 'no change' : `${points < 0 ? '−' : '+'}${size} point${size === 1 ? '' : 's'}`;
}

function shareBar(label: string, share: number | null): Bar {
  return { label, text: wholePercent(share), share: share ?? undefined };
}
