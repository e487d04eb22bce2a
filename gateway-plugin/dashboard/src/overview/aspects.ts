// Computes the five summary tiles ("aspects") for a model: goodput, latency, cache misses, headroom and cache sizing.
import { count, duration, percent, pluralize, wholePercent } from '../format';
import type { Term } from '../glossary';
import { MISS_CAUSES, ifKnown } from '../results';
import type { ModelView, ResultsView } from '../snapshot';

const FRACTIONS: Record<number, string> = { 0.25: '¼', 0.5: '½' };
const CAUSE_LABELS = {
  new: 'New content',
  evicted: 'Evicted',
  elsewhere: 'On another worker',
  lost: 'Lost with a worker',
  unexpected: 'Unexpected',
};

export interface Bar {
  label: string;
  text: string;
  /** The bar's length, from 0 to 1. If it is omitted, only the text is shown. */
  fraction?: number;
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
  /** Returns the tile's content, or a message if there is no data. */
  compute(model: ModelView): Aspect | string;
}

export const ASPECTS: AspectSpec[] = [
  { term: 'goodput', title: 'Goodput', window: 'finished requests, last minute', compute: goodput },
  { term: 'latency', title: 'Latency breakdown', window: 'mean per request, last minute', compute: latency },
  { term: 'cache misses', title: 'Cache misses by cause', window: 'last minute', compute: cacheMisses },
  { term: 'headroom', title: 'Headroom', window: 'at the current load', compute: headroom },
  { term: 'cache curve', title: 'Cache sizing', window: 'about the last 20 min', compute: cacheSizing },
];

export function missesSlo({ results, slo }: ModelView): boolean {
  return results.goodput_ratio !== null && results.goodput_ratio < slo.target;
}

export function lacksWorkers(model: ModelView): boolean {
  return (model.headroom?.needed_workers ?? 0) > model.eligible_workers;
}

/** Shows the fraction of requests that meet the SLO, along with the SLO's limits. */
function goodput(model: ModelView): Aspect {
  const { results, slo } = model;
  const isAlarm = missesSlo(model);
  const bars = [
    { label: 'Target', text: `${count(slo.target * 100)} % of requests` },
    { label: 'TTFT', text: `≤ ${duration(slo.ttft_ms)}` },
    { label: 'per 1,000 prompt tokens', text: `+ ${duration(slo.ttft_per_1000_tokens_ms)}` },
    { label: 'TPOT', text: `≤ ${duration(slo.tpot_ms)}` },
  ];

  const note = results.abandoned_ratio
    ? `Clients abandoned ${percent(results.abandoned_ratio)} before the first token.`
    : '';
  return {
    value: percent(results.goodput_ratio),
    unit: isAlarm ? 'within the SLO: below target' : 'within the SLO',
    isAlarm,
    bars,
    note,
  };
}

/** Splits the mean request duration into queueing, time to first token and decoding. */
export function latency({ results: { time_ms }, queue }: ModelView): Aspect | string {
  if (!time_ms) return 'No request has completed, or too many have failed.';

  const total_ms = time_ms.queue + (time_ms.first_token ?? 0) + time_ms.decoding;
  const bar = (label: string, ms: number): Bar => ({
    label,
    text: duration(Math.round(ms)),
    fraction: ms && ms / total_ms,
  });
  const bars = [bar('Gateway queue', time_ms.queue)];
  if (time_ms.first_token === null) {
    bars.push(bar('Engine, total', time_ms.decoding), { label: 'First token', text: 'unknown (not streamed)' });
  } else {
    bars.push(bar('Engine, first token', time_ms.first_token), bar('Decoding', time_ms.decoding));
  }

  const note = queue.for_kv_cache > 0 ? `Requests waiting for KV cache headroom: ${count(queue.for_kv_cache)}.` : '';
  return { value: duration(total_ms), unit: 'per request', bars, note };
}

/** Shows the rate of uncached prompt tokens, broken down by cause. */
function cacheMisses({ results }: ModelView): Aspect | string {
  const { miss_causes, computed_tokens_per_s, unstable_prefix: prefix } = results;
  if (!miss_causes) return 'No cache misses were measured.';

  const bars = MISS_CAUSES.map((cause) => fractionBar(CAUSE_LABELS[cause], miss_causes[cause]));
  const note = prefix
    ? `Unstable prefix near token ${count(prefix.position_tokens)}: ${wholePercent(prefix.ratio)} of tokens miss.`
    : '';
  return { value: count(ifKnown(results, Math.round(computed_tokens_per_s))), unit: 'prompt tokens/s', bars, note };
}

/** Compares the workers needed with those available, and suggests one to remove if there are enough. */
export function headroom(model: ModelView): Aspect | string {
  if (!model.headroom) return 'Not measured yet.';

  const { compute_utilization, cache_utilization, needed_workers, is_held, limit, cheapest_worker } = model.headroom;
  const needed = Math.ceil(needed_workers);
  const bars = [fractionBar('Compute in use', compute_utilization), fractionBar('KV cache in use', cache_utilization)];

  // During an outage, the estimate is outdated, so it supports no advice about the bottleneck or about scaling down.
  const isAlarm = lacksWorkers(model);
  if (!is_held) {
    if (isAlarm) bars.push({ label: 'Limited by', text: limit });
    else if (cheapest_worker !== null) bars.push({ label: 'Cheapest to remove', text: cheapest_worker });
  }

  return {
    value: count(needed),
    unit: `${pluralize(needed, 'worker')} needed, ${count(model.eligible_workers)} available`,
    isAlarm,
    bars,
    note: is_held ? 'The workers needed are held at their value from before the outage.' : '',
  };
}

/**
 * Shows how the hit rate would change with other cache sizes. Only the differences are printed: the curve covers a
 * longer window than the measured hit rate, so its absolute values would seem to contradict it.
 */
export function cacheSizing({ curve, cache_advice }: ModelView): Aspect | string {
  const currentRate = curve?.points.find(([multiple]) => multiple === 1)?.[1];
  if (!curve || currentRate === undefined)
    return cache_advice ?? 'No estimate yet: this needs more traffic and known cache sizes.';

  const gain = (ratio: number): number => Math.round((ratio - currentRate) * 100);
  const bars = curve.points
    .filter(([multiple]) => multiple !== 1)
    .map(([multiple, ratio]) => ({
      label: `Hit rate, ${FRACTIONS[multiple] ?? multiple}× cache`,
      text: formatGain(gain(ratio)),
      fraction: ratio,
    }));

  return {
    value: count(curve.capacity_tokens),
    unit: 'tokens of cache now',
    bars,
    note: cache_advice ?? '',
  };
}

/** Describes how cache-aware routing would change the hit rate. Returns `null` outside shadow mode. */
export function describeShadowMode({
  shadow_selected_hit_ratio: selected,
  shadow_covey_hit_ratio: covey,
}: ResultsView): string | null {
  if (selected === null || covey === null) return null;
  return `Covey would have had a ${wholePercent(covey)} cache hit rate in the last minute, instead of ${wholePercent(selected)}.`;
}

function formatGain(points: number): string {
  const size = Math.abs(points);
  return size === 0 ? 'no change' : `${points < 0 ? '−' : '+'}${size} ${pluralize(size, 'point')}`;
}

function fractionBar(label: string, fraction: number | null): Bar {
  return { label, text: wholePercent(fraction), fraction: fraction ?? undefined };
}
