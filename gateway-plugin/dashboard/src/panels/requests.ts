// Lists recent, slow or failed requests from all gateways, and explains a selected one.
// Snapshots do not contain individual requests, so this page polls a live gateway.
import { el, setRich } from '../dom';
import { count, duration, modelName, moment, wholePercent } from '../format';
import { Panel, type Scene } from '../panel';
import { updateRoute } from '../route';
import type { FoundRequests, RequestView } from '../snapshot';
import { fetchRequests } from '../source';
import { Table, numeric, type Column } from '../table';
import { Explanation } from './explanation';

/** The polling interval. It is long because every poll makes the gateway query all its peers. */
const POLL_MS = 5000;
const FAILED_ENDINGS = ['failed', 'refused', 'rejected', 'empty'];

const COLUMNS: Column<RequestView>[] = [
  { name: 'id', label: 'Request', isId: true, text: ({ id }) => id },
  {
    name: 'time',
    label: 'Time',
    value: ({ unix_ms }) => unix_ms,
    text: ({ unix_ms }) => moment(unix_ms, false, false),
  },
  { name: 'ending', label: 'Result', text: describeResult, isAlarm: hasFailed },
  { name: 'gateway', label: 'Gateway', isId: true, text: ({ gateway }) => gateway },
  { name: 'model', label: 'Model', isId: true, text: ({ model }) => modelName(model ?? '–') },
  { name: 'tenant', label: 'Tenant', isId: true, text: ({ tenant }) => tenant ?? '–' },
  { name: 'worker', label: 'Worker', isId: true, text: ({ worker }) => worker ?? '–' },
  { name: 'reason', label: 'Reason', text: ({ reason }) => reason ?? '–' },
  { name: 'prompt', label: 'Prompt', note: 'tokens', ...numeric(({ prompt_tokens }) => prompt_tokens, count) },
  { name: 'cached', label: 'Hit rate', note: 'cache', ...numeric(cacheHitRate, wholePercent) },
  { name: 'waited', label: 'Queue', note: 'in gateway', ...numeric(({ queue_ms }) => queue_ms, duration) },
  { name: 'first', label: 'TTFT', note: 'with queue', ...numeric(({ ttft_ms }) => ttft_ms, duration) },
];

export class Requests extends Panel {
  protected override showsWhenEmpty = true;
  private readonly order = el(
    'select',
    { 'aria-label': 'Listed requests' },
    el('option', { value: 'recent' }, 'Most recent'),
    el('option', { value: 'slow' }, 'Slowest'),
    el('option', { value: 'failed' }, 'Failures only'),
  );
  private readonly input = el('input', {
    type: 'search',
    placeholder: 'Enter an x-request-id',
    'aria-label': 'Request ID; press Enter to explain it',
  });
  private readonly note = el('span', { class: 'quiet', role: 'status' });
  private readonly table = new Table<RequestView>({
    label: 'Requests',
    columns: COLUMNS,
    id: rowId,
    onSelect: (request) => this.explain(request.id, request),
  });
  private readonly explanation = new Explanation(() => this.close());
  private selectedId: string | null = null;
  private polled_ms = -Infinity;

  constructor() {
    super(
      'requests',
      'Requests',
      'Requests from all gateways. Select one to see what its client got, and why it was sent to its worker.',
    );

    const toolbar = el('div', { class: 'toolbar' }, this.order, this.input, this.note);
    this.body.append(toolbar, this.explanation.root, this.table.root);

    this.order.addEventListener('change', () => void this.poll());
    this.input.addEventListener('keydown', ({ key }) => {
      const id = this.input.value.trim();
      if (key === 'Enter' && id !== '') this.explain(id, null);
    });
  }

  protected paint({ connection, cursor }: Scene): string | null {
    if (connection.kind === 'playback')
      return 'This page needs a live gateway. Recordings do not contain individual requests.';
    if (!cursor.live)
      return 'This page needs a live gateway, and the cursor is in the past. Select "live" above, or press L.';

    // Polling pauses while a row is selected, so that it stays in the list.
    const isPaused = this.table.highlightedButton() !== null;
    if (connection.kind === 'live' && !isPaused && performance.now() - this.polled_ms >= POLL_MS) void this.poll();
    return null;
  }

  /** Reloads the list. A response is discarded if a newer poll has started in the meantime. */
  private async poll(): Promise<void> {
    const started_ms = performance.now();
    this.polled_ms = started_ms;
    const result = await fetchRequests(this.order.value);
    if (this.polled_ms !== started_ms) return;
    this.table.draw(typeof result === 'string' ? [] : result.requests);
    setRich(this.note, statusLine(result));
  }

  /** Opens the explanation for a request. `row` is the table row to highlight, if the request was picked there. */
  private explain(id: string, row: RequestView | null): void {
    this.selectedId = id;
    this.table.highlight(row && rowId(row));
    updateRoute({ request: id });
    void this.explanation.show(id);
  }

  /** Opens the explanation that the URL asks for, or closes it if the URL has no request. */
  showLinked(id: string | null): void {
    if (id === this.selectedId) return;
    if (id === null) this.close();
    else this.explain(id, null);
  }

  /** Closes the explanation, and returns the focus to where it was opened from. */
  private close(): void {
    (this.table.highlightedButton() ?? this.input).focus();
    this.table.highlight(null);
    this.selectedId = null;
    this.explanation.root.hidden = true;
    updateRoute({ request: undefined });
  }
}

/** Returns a unique row ID. The request ID alone is not enough, because clients can choose it. */
function rowId({ gateway, unix_ms, id }: RequestView): string {
  return `${gateway} ${unix_ms} ${id}`;
}

export function hasFailed({ ending, status }: Pick<RequestView, 'ending' | 'status'>): boolean {
  return FAILED_ENDINGS.includes(ending ?? '') || (status ?? 0) >= 300;
}

/** Says how a request ended, followed by its status and error if it failed. */
function describeResult(request: RequestView): string {
  const { ending, worker, status, error } = request;
  const parts = [ending ?? (worker === null ? 'queued' : 'in flight'), hasFailed(request) && status, error];
  return parts.filter(Boolean).join(' ');
}

function cacheHitRate({ cached_tokens, prompt_tokens }: RequestView): number | null {
  return cached_tokens === null || !prompt_tokens ? null : Math.min(1, cached_tokens / prompt_tokens);
}

function statusLine(result: FoundRequests | string): string {
  if (typeof result === 'string') return `The requests cannot be loaded (${result}).`;
  const listed =
    result.requests.length === 0
      ? 'The gateways have no such requests yet.'
      : `Updated at most every ${POLL_MS / 1000} s while no request is selected.`;
  return result.unanswered.length === 0 ? listed : `${listed} No response from ${result.unanswered.join(', ')}.`;
}
