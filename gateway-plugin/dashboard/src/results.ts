// The results of requests as columns, for the tables of models, workers and keys.
import { duration, percent, rate } from './format';
import type { ResultsView } from './snapshot';
import { numeric, type Column } from './table';

/** Share of failed requests that gateways report as an incident. */
const FAILED_SHARE_MIN = 0.05;

export const CAUSES = ['new', 'evicted', 'elsewhere', 'lost'] as const;

type Row = { results: ResultsView | null };

/** Returns the common columns. `rateWindow` is the window of the rate and the errors. */
export function resultColumns(rateWindow = '1 min'): Column<Row>[] {
  const of = (value: (results: ResultsView) => number | null, format: typeof rate) => numeric<Row>(({ results }) => results && value(results), format);
  const isAlarm = ({ results }: Row): boolean => (results?.failed_share ?? 0) >= FAILED_SHARE_MIN;
  return [
    { name: 'rate', label: 'Requests', note: rateWindow, ...of((results) => results.requests_per_s, rate) },
    { name: 'errors', label: 'Errors', note: rateWindow, isAlarm, ...of((results) => results.failed_share, percent) },
    { name: 'ttft', label: 'TTFT', note: 'p50, 1 min', ...of((results) => results.first_token_p50_ms, duration) },
    { name: 'p99', label: 'TTFT', note: 'p99, 1 min', ...of((results) => results.first_token_p99_ms, duration) },
    { name: 'tpot', label: 'Per token', note: 'output, 1 min', ...of((results) => results.output_token_ms, duration) },
    { name: 'cached', label: 'Cached', note: '1 min', lowestFirst: true, ...of((results) => results.cached_share, percent) },
  ];
}
