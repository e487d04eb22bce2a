// The request statistics columns that the model, worker and tenant tables share.
import { duration, percent, rate } from './format';
import type { ResultsView } from './snapshot';
import { numeric, type Column } from './table';

/** The failure rate at which gateways raise an incident. */
export const FAILURE_RATE_MIN = 0.05;

export const MISS_CAUSES = ['new', 'evicted', 'elsewhere', 'lost', 'unexpected'] as const;

type Row = { results: ResultsView | null };

/** Returns one of the rates in `results`, or `null` if the gateway has only just begun to count. */
export function ifKnown(results: ResultsView, per_s: number): number | null {
  return results.is_rate_unknown ? null : per_s;
}

export function requestRate(results: ResultsView): number | null {
  return ifKnown(results, results.requests_per_s);
}

/** Returns the shared columns. `rateWindow` labels the period that the request and error rates cover. */
export function resultColumns(rateWindow = '1 min'): Column<Row>[] {
  const statistic = (value: (results: ResultsView) => number | null, format: typeof rate) =>
    numeric<Row>(({ results }) => results && value(results), format);
  const isAlarm = ({ results }: Row): boolean => (results?.failed_ratio ?? 0) >= FAILURE_RATE_MIN;

  return [
    { name: 'rate', label: 'Requests', note: rateWindow, ...statistic(requestRate, rate) },
    {
      name: 'errors',
      label: 'Errors',
      note: rateWindow,
      isAlarm,
      ...statistic((results) => results.failed_ratio, percent),
    },
    { name: 'ttft', label: 'TTFT', note: 'p50, 1 min', ...statistic((results) => results.ttft_p50_ms, duration) },
    { name: 'p99', label: 'TTFT', note: 'p99, 1 min', ...statistic((results) => results.ttft_p99_ms, duration) },
    { name: 'tpot', label: 'TPOT', note: 'mean, 1 min', ...statistic((results) => results.tpot_ms, duration) },
    {
      name: 'cached',
      label: 'Hit rate',
      note: '1 min',
      lowestFirst: true,
      bar: ({ results }) => results?.cache_hit_ratio ?? null,
      ...statistic((results) => results.cache_hit_ratio, percent),
    },
  ];
}
