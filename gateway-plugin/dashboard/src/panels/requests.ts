// Recent and slow routing decisions of all gateways, and the explanation of one. Snapshots do not contain them, so they need a live gateway.
import { el, setText } from '../dom';
import { count, duration, modelName, moment, wholePercent } from '../format';
import { Panel, type Scene } from '../panel';
import type { FoundRequests, RequestView } from '../snapshot';
import { explanation, requests } from '../source';
import { Table, numeric, type Column } from '../table';

/** Each poll makes the gateway query all its peers. */
const POLL_MS = 5000;

const COLUMNS: Column<RequestView>[] = [
  { name: 'id', label: 'Request', text: ({ id }) => id },
  { name: 'time', label: 'Time', value: ({ unix_ms }) => unix_ms, text: ({ unix_ms }) => moment(unix_ms, false, false) },
  { name: 'gateway', label: 'Gateway', text: ({ gateway }) => gateway },
  { name: 'model', label: 'Model', text: ({ model }) => modelName(model) },
  { name: 'key', label: 'Key', text: ({ tenant }) => tenant ?? '–' },
  { name: 'worker', label: 'Worker', text: ({ worker }) => worker },
  { name: 'reason', label: 'Reason', text: ({ reason }) => reason },
  { name: 'prompt', label: 'Prompt', note: 'tokens', ...numeric(({ prompt_tokens }) => prompt_tokens, count) },
  { name: 'cached', label: 'Cached', ...numeric(cachedShare, wholePercent) },
  { name: 'waited', label: 'Queue', note: 'in gateway', ...numeric(({ queue_ms }) => queue_ms, duration) },
  { name: 'first', label: 'First token', note: 'after queue', ...numeric(({ ttft_ms }) => ttft_ms, duration) },
  { name: 'ending', label: 'Result', text: ({ ending }) => ending ?? 'in flight', isAlarm: ({ ending }) => ending === 'failed' || ending === 'refused' },
];

export class Requests extends Panel {
  protected override staysIfEmpty = true;
  private readonly order = el('select', { 'aria-label': 'Listed requests' },
    el('option', { value: 'recent' }, 'Most recent'), el('option', { value: 'slow' }, 'Slowest'));
  private readonly input = el('input', { type: 'search', placeholder: 'Enter an x-request-id', 'aria-label': 'ID of a request; Enter explains it' });
  private readonly note = el('span', { class: 'quiet', role: 'status' });
  private readonly table = new Table<RequestView>({
    label: 'Table of requests',
    columns: COLUMNS,
    id: rowId,
    select: (request) => void this.explain(request.id, rowId(request)),
  });
  private readonly title = el('h3', { id: 'request-title' });
  private readonly text = el('pre', { class: 'scroll', tabindex: 0 });
  private readonly details = el('section', { class: 'selection', tabindex: -1, 'aria-labelledby': 'request-title', hidden: true });
  private chosen: string | null = null;
  private polled_ms = -Infinity;

  constructor() {
    super('requests', 'Requests', 'Routing decisions of all gateways. Select a request to see why it was sent to its worker.');
    const close = el('button', { type: 'button' }, 'Close');
    this.details.append(el('header', {}, this.title, close), this.text);
    this.body.append(el('div', { class: 'toolbar' }, this.order, this.input, this.note), this.details, this.table.root);
    close.addEventListener('click', () => this.close());
    this.order.addEventListener('change', () => void this.poll());
    this.details.addEventListener('keydown', ({ key }) => {
      if (key === 'Escape') this.close();
    });
    this.input.addEventListener('keydown', ({ key }) => {
      const id = this.input.value.trim();
      if (key === 'Enter' && id !== '') void this.explain(id, null);
    });
  }

  protected paint({ connection, cursor }: Scene): string | null {
    if (connection.kind === 'playback') return 'This page needs a live gateway. A recording contains no single requests.';
    if (!cursor.live) return 'This page needs a live gateway, and the cursor is in the past. Select "live" above, or press L.';
    // The list stays while an explanation is open, so that it keeps the selected row.
    if (connection.kind === 'live' && this.chosen === null && performance.now() - this.polled_ms >= POLL_MS) void this.poll();
    return null;
  }

  private async poll(): Promise<void> {
    const started_ms = performance.now();
    this.polled_ms = started_ms;
    const found = await requests(this.order.value);
    if (this.polled_ms !== started_ms) return;
    this.table.draw(typeof found === 'string' ? [] : found.requests);
    setText(this.note, describe(found));
  }

  private async explain(id: string, row: string | null): Promise<void> {
    this.chosen = id;
    this.table.mark(row);
    setText(this.title, `Request ${id}`);
    setText(this.text, 'Asking the gateways.');
    this.details.hidden = false;
    this.details.focus();
    const text = await explanation(id);
    if (this.chosen === id) setText(this.text, text);
  }

  private close(): void {
    (this.table.marked() ?? this.input).focus();
    this.table.mark(null);
    this.chosen = null;
    this.details.hidden = true;
  }
}

/** Clients select the IDs, so an ID alone is not unique. */
function rowId({ gateway, unix_ms, id }: RequestView): string {
  return `${gateway} ${unix_ms} ${id}`;
}

function cachedShare({ cached_tokens, prompt_tokens }: RequestView): number | null {
  return cached_tokens === null || prompt_tokens === 0 ? null : Math.min(1, cached_tokens / prompt_tokens);
}

function describe(found: FoundRequests | string): string {
  if (typeof found === 'string') return `The requests cannot be loaded (${found}).`;
  const listed = found.requests.length === 0 ? 'The gateways have no such requests yet.' : `Updated at most every ${POLL_MS / 1000} s while no request is selected.`;
  return found.unanswered.length === 0 ? listed : `${listed} No response from ${found.unanswered.join(', ')}.`;
}
