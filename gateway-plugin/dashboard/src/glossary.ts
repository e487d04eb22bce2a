// Tooltips that explain the dashboard's terms. Each term is a button, so that it works with keyboard, touch and mouse.
import { el } from './dom';

export const TERMS = {
  // Requests.
  serving:
    'Served: workers are available and few requests fail. Waiting: all workers are starting, drained, disabled or asleep. Slow: requests are queueing or missing the SLO. Failing: some requests fail. Outage: all requests fail. Unknown: there is no data, or no request has succeeded yet.',
  requests:
    'Requests finished per second, across all gateways. Client error: status 3xx or 4xx. Empty: status 2xx without output. Overloaded: shed by a gateway. Timed out: the client gave up before the first token. Client errors and empty responses count as failed only for clients that were recently served, and rate limiting never does.',
  'output tokens':
    'Tokens generated per second, across all models. If a response has several sequences, only one is counted.',
  tpot: 'Time per output token (TPOT). For non-streaming requests, TPOT includes the prefill, because the gateway cannot see the first token.',
  ttft: 'Time to first token (TTFT), measured from the arrival of a streaming request. Half of all requests are faster than p50, and 99 % are faster than p99. It is unknown while all requests fail.',
  'cache hit rate':
    'The fraction of prompt tokens that workers found in their KV cache, and did not have to recompute. If responses do not report token usage, the rate comes from engine counters.',
  queue:
    'Requests queued in a gateway until a worker has a free slot or KV cache headroom, and requests queued inside an engine.',
  goodput:
    "The fraction of requests that completed within their model's service level objective (SLO). Configure the SLO under [slo].",
  latency:
    'The mean time that a request spends in the gateway queue, waiting for the first token, and decoding. It is unknown if more than 5 % of the requests fail.',
  'cache misses':
    'Why prompt tokens missed the cache. New: no worker had seen them. Evicted: a full cache dropped them. Elsewhere: a different worker had them. Lost: their worker restarted or left.',
  'unstable prefix':
    'Prompt tokens that repeat earlier prompts, but miss the cache because something before them keeps changing, such as a timestamp. Move the changing part to the end.',
  headroom:
    "The pool's compute and KV cache utilization, and how many workers the current traffic needs. Use this for autoscaling.",
  shadow:
    'In shadow mode, Covey does not route by cache contents. It predicts the cache hit rate for the worker that it would have selected, and for the one that was selected.',
  'cache curve':
    'An estimate of how the cache hit rate would change with more or less cache memory, treating the pool as one shared cache. The bars show only the hit rate, not how many requests fit into the cache at once.',
  'in flight': 'Requests that have started but not finished, across all live gateways.',
  zones:
    'Groups of gateways and workers that are close to each other, such as a region or a cluster. New conversations stay in the zone of their gateway while it has room.',
  spillover:
    "The fraction of the requests at a zone's gateways that a worker in another zone served, including follow-ups. Requests spill over when a zone is full or has no worker.",

  // Convergence.
  mesh: 'The gateways and the links between them. Each gateway keeps a replica of what the workers have cached. The mesh has converged when all replicas are in sync, apart from updates in flight.',
  replica: "One gateway's copy of the shared state, which records which worker has cached which prompts.",
  lag: 'How long the gateway that is furthest behind has been missing an update. An unreachable gateway counts as behind since it was last heard from. A recovery lasts from all links working again until all gateways are in sync.',
  propagation:
    'The time from one gateway recording where a prompt is cached until another has applied that update. A conversation misses the cache only if its next turn reaches another gateway sooner. Only updates that arrive have a delay, so it is unknown while a gateway is unreachable.',
  'mesh traffic':
    'The mean amount of data that a gateway sends to all its peers, without packet headers and retransmissions. Repair is the copying of state to a new or outdated gateway.',
  links:
    'Every pair of gateways has one QUIC connection, which measures its round-trip time and packet loss. Each gateway has a row and a column, and a cell shows the worse direction. A gateway that is short of CPU also makes its links slow. Slow and lossy links delay updates, but never requests.',

  // Workers.
  coverage: 'The blocks that a worker has cached, according to a replica.',
  block: 'A fixed-size piece of a prompt. Prefixes are matched block by block.',
  eviction:
    "When a worker's cache is full, every replica drops that worker's least recently used blocks, just as the worker does.",
  watermark: 'Blocks that go unused for this long are assumed to be evicted.',
  incarnation: 'A counter that increases whenever the worker restarts or clears its cache.',
  feed: "A worker's notifications about the blocks that it stores and evicts. One gateway publishes them to the whole mesh.",
  publisher: "The gateway that subscribes to a worker's KV events and forwards them to its peers.",
  standby: 'The gateway that takes over the KV events if the publisher fails.',
  capacity: "The worker's KV cache size, in tokens.",
  queued: 'Prompt tokens awaiting prefill on the worker, from all live gateways.',
} as const;

export type Term = keyof typeof TERMS;

/** The gap between a tooltip and its term or the window edges, in pixels. */
const MARGIN = 8;

let tooltip: HTMLElement | null = null;
/** The button whose tooltip is open. */
let anchor: HTMLElement | null = null;

/** Creates a label whose tooltip explains a glossary term. */
export function explain(term: Term, label: string = term): HTMLButtonElement {
  return withTooltip(label, TERMS[term]);
}

/** Creates a label that shows `text` as a tooltip on click, focus or hover. */
export function withTooltip(label: string, text: string): HTMLButtonElement {
  const button = el('button', { type: 'button', class: 'term', 'aria-description': text }, label);
  const open = (): void => show(button, text);
  button.addEventListener('click', open);
  button.addEventListener('focus', open);
  button.addEventListener('blur', hide);

  // Hover applies only to a mouse. Lifting a finger also fires `pointerleave`, which would close the tooltip.
  button.addEventListener('pointerenter', ({ pointerType }) => {
    if (pointerType === 'mouse') open();
  });
  button.addEventListener('pointerleave', ({ pointerType }) => {
    if (pointerType === 'mouse') hide();
  });
  return button;
}

function show(button: HTMLElement, text: string): void {
  tooltip ??= createTooltip();
  anchor = button;
  tooltip.textContent = text;
  tooltip.hidden = false;
  position();
}

function hide(): void {
  anchor = null;
  if (tooltip) tooltip.hidden = true;
}

/** Positions the tooltip below its term, or above it if there is no space below. */
function position(): void {
  if (!tooltip || !anchor) return;
  const { left, top, bottom } = anchor.getBoundingClientRect();
  const { clientWidth, clientHeight } = document.documentElement;
  const fitsBelow = bottom + tooltip.offsetHeight + 2 * MARGIN <= clientHeight;
  tooltip.style.left = `${Math.max(MARGIN, Math.min(left, clientWidth - tooltip.offsetWidth - MARGIN))}px`;
  tooltip.style.top = `${fitsBelow ? bottom + MARGIN : top - tooltip.offsetHeight - MARGIN}px`;
}

/** Creates the single tooltip element that all terms share. Escape or a click elsewhere closes it. */
function createTooltip(): HTMLElement {
  const element = el('div', { class: 'tip', role: 'tooltip' });
  document.body.append(element);
  document.addEventListener('keydown', ({ key }) => {
    if (key === 'Escape') hide();
  });
  document.addEventListener('pointerdown', ({ target }) => {
    if (target !== anchor) hide();
  });
  document.addEventListener('scroll', position, { capture: true, passive: true });
  return element;
}
