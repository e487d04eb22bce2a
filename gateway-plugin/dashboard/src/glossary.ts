// Explanations of the terms on the page. A term is a button, so that its explanation can be opened by keyboard, touch and mouse.
import { el } from './dom';

export const TERMS = {
  // Requests.
  serving: 'Served: workers are available, and few requests fail. Waiting: all workers start, are drained or sleep. Slow: requests wait or miss the SLO. Failing: some requests fail. Outage: all fail.',
  requests: 'Requests that ended per second, over all gateways. A request has also failed if its client left after 2 s or more without a first token.',
  'first token': 'TTFT: the time from the arrival of a streaming request to its first token. Half of the requests are faster than p50, 99 % faster than p99.',
  'cached share': 'Share of the prompt tokens that workers found in their KV cache, and did not compute again.',
  queue: 'Requests that wait in a gateway for a slot or for room in a cache, and requests that wait inside an engine.',
  goodput: 'Share of the requests that completed within the service level objective (SLO) of their model. The table [slo] of the configuration sets it.',
  phases: 'Mean time of a request in the queue of its gateway, then until the engine sends the first token, then until the last token.',
  computed: 'Why prompt tokens were not cached. New: no worker had them. Evicted: a full cache dropped them. Elsewhere: another worker had them. Lost: their worker restarted or left.',
  'changed start': 'Prompt tokens that repeat earlier prompts, but miss because the prompts differ before them, for example in a timestamp. Move the changing part to the end.',
  headroom: 'How much of its compute and its caches the pool uses, and how many workers its present traffic needs.',
  shadow: 'In shadow mode, the mesh does not route. It predicts the cached share at the worker that it would have selected, and at the worker that was selected.',
  'cache curve': 'An estimate of how the cached share would change with less or more cache memory, if the pool had one common cache.',
  accuracy: 'Cached tokens that workers reported, divided by those that the gateways predicted.',
  'in flight': 'Requests that have started and not ended, over all live gateways.',
  imbalance: 'Load of the busiest worker divided by the mean of all workers. 1× is an even load.',
  outcome: 'The result of looking up the prompt of a request. Hit: the selected worker has a part of it. Miss: only another worker has. None: no worker has. Sticky: a session selected the worker. The others name a reason for routing by load.',
  // Convergence.
  mesh: 'The gateways and their links. Each gateway has a replica of what the workers have cached. The mesh has converged if all replicas are equal, except for updates in flight.',
  replica: 'The copy of the shared state that one gateway has: which worker has cached which prompts.',
  update: 'One change of the shared state, such as "this worker now has this prompt". The protocol calls it an op.',
  lag: 'The updates that one gateway has applied and another one has not, and for how long they have been missing.',
  connected: 'Gateways that the reporting gateway reaches, directly or through others. Gateways that have shut down are not counted.',
  'state group': 'Gateways with equal replicas. They have the same letter and colour. A is the largest group.',
  clean: 'A replica is clean unless its gateway is joining the mesh or being repaired.',
  // Workers.
  coverage: 'The blocks that a worker has cached, as far as a replica knows.',
  block: 'A piece of a prompt with a fixed size. Prefixes are compared block by block.',
  cut: 'When the cache of a worker is full, all replicas remove its least recently used blocks, as the worker does.',
  watermark: 'Blocks that have not been used for this time are no longer counted as cached.',
  incarnation: 'Number of the present cache of a worker. It increases when the worker restarts or clears its cache.',
  feed: 'The KV events of a worker: its reports of stored and evicted blocks. One gateway reads them for the whole mesh.',
  owner: 'The gateway that reads the KV events of a worker and passes them on.',
  standby: 'The gateway that takes over the KV events if their owner fails.',
  capacity: 'Size of the KV cache of a worker in tokens.',
  queued: 'Prompt tokens that wait at a worker, over all live gateways.',
  // Protocol.
  push: 'Traffic with new updates and the load of workers.',
  control: 'Traffic with which gateways compare their replicas and report their status.',
  repair: 'Traffic and sessions in which a new or outdated replica copies the state of another gateway.',
  useful: 'Share of the received updates that were new, over 10 s. The others arrived twice.',
  waiting: 'Updates that were received and cannot be applied yet: they wait for earlier updates or for the clock.',
  postponed: 'Repairs that had to wait, because the other gateway was already repairing a replica.',
  segment: 'A part of a replica that is copied in a repair. It is new if it changed the replica.',
  refetched: 'Requests for updates that were lost on the way.',
  mismatch: 'Two replicas have applied the same updates and differ. This is a defect of Covey, and must be 0.',
} as const;

export type Term = keyof typeof TERMS;

/** Distance of an explanation from its term and from the edges of the window, in pixels. */
const MARGIN = 8;

let tip: HTMLElement | null = null;
let shown: HTMLElement | null = null;

/** Returns `label` as a button that shows the explanation of a term. */
export function explain(term: Term, label: string = term): HTMLButtonElement {
  return explained(label, TERMS[term]);
}

/** Returns `label` as a button that shows a text. */
export function explained(label: string, text: string): HTMLButtonElement {
  const button = el('button', { type: 'button', class: 'term', 'aria-description': text }, label);
  const open = (): void => show(button, text);
  button.addEventListener('click', open);
  button.addEventListener('focus', open);
  button.addEventListener('blur', hide);
  // A finger leaves the button when it is lifted, so only a mouse opens and closes by its position.
  button.addEventListener('pointerenter', ({ pointerType }) => { if (pointerType === 'mouse') open(); });
  button.addEventListener('pointerleave', ({ pointerType }) => { if (pointerType === 'mouse') hide(); });
  return button;
}

function show(button: HTMLElement, text: string): void {
  tip ??= createTip();
  shown = button;
  tip.textContent = text;
  tip.hidden = false;
  place();
}

function hide(): void {
  shown = null;
  if (tip) tip.hidden = true;
}

/** Puts the explanation below its term, or above it at the end of the window. */
function place(): void {
  if (!tip || !shown) return;
  const { left, top, bottom } = shown.getBoundingClientRect();
  const { clientWidth, clientHeight } = document.documentElement;
  const fitsBelow = bottom + tip.offsetHeight + 2 * MARGIN <= clientHeight;
  tip.style.left = `${Math.max(MARGIN, Math.min(left, clientWidth - tip.offsetWidth - MARGIN))}px`;
  tip.style.top = `${fitsBelow ? bottom + MARGIN : top - tip.offsetHeight - MARGIN}px`;
}

function createTip(): HTMLElement {
  const made = el('div', { class: 'tip', role: 'tooltip' });
  document.body.append(made);
  document.addEventListener('keydown', ({ key }) => { if (key === 'Escape') hide(); });
  document.addEventListener('pointerdown', ({ target }) => { if (target !== shown) hide(); });
  document.addEventListener('scroll', place, { capture: true, passive: true });
  return made;
}
