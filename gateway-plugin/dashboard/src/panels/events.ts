// The filterable event log. Clicking an event moves the time cursor to it.
import { el, identifier, prose, setRich, setText } from '../dom';
import { moment, pluralize } from '../format';
import { Panel, type Scene } from '../panel';
import type { EventView, Incident, Level } from '../snapshot';
import type { Seek } from '../timepanel';

const SHOWN_MAX = 250;
const LEVEL_FILTERS = { all: 'all levels', warn: 'warnings and errors', bad: 'errors only' };
export const SYMBOLS: Record<Level, string> = { info: '●', warn: '▲', bad: '◆' };

export class Events extends Panel {
  private readonly search = el('input', {
    type: 'search',
    placeholder: 'Filter events',
    'aria-label': 'Filter events',
  });
  private readonly level = el(
    'select',
    { 'aria-label': 'Minimum level' },
    ...Object.entries(LEVEL_FILTERS).map(([value, label]) => el('option', { value }, label)),
  );
  private readonly list = el('ol', { class: 'event-list', tabindex: 0, 'aria-label': 'Events, latest first' });
  private readonly footer = el('p', { class: 'quiet' });
  private scene: Scene | null = null;
  private drawnKey = '';
  private newestDrawn: EventView | undefined;
  /** The elements that hold the texts of the listed incident events. */
  private readonly incidentTexts = new Map<EventView, HTMLElement>();
  /** The incidents that the page describes above the log. */
  described: Incident[] = [];

  constructor(private readonly seek: Seek) {
    super(
      'events',
      'Events',
      'Latest first. The charts mark events with the same symbols. Click an event to move the cursor.',
    );
    this.legend.append(this.search, this.level);
    this.body.append(this.list, this.footer);

    const redraw = (): void => {
      if (this.scene) this.draw(this.scene);
    };
    this.search.addEventListener('input', redraw);
    this.level.addEventListener('change', redraw);

    this.list.addEventListener('click', (event) => {
      const button = event.target instanceof Element ? event.target.closest('button') : null;
      if (button?.dataset['t']) this.seek(Number(button.dataset['t']));
    });
  }

  /** Lists the newest events that match the filters. */
  protected paint(scene: Scene): string | null {
    this.scene = scene;
    const { store, simulated } = scene;
    const events = store.events();
    if (events.length === 0) return 'There are no events.';

    // Rebuilding the list would lose the focus, so do it only when the events or the filters change.
    const query = this.search.value.trim().toLowerCase();
    const key = `${events.length} ${query} ${this.level.value}`;
    const newest = events.at(-1)?.event;
    if (key === this.drawnKey && newest === this.newestDrawn) return null;
    this.drawnKey = key;
    this.newestDrawn = newest;

    const matches = events.filter(({ event }) => matchesFilter(event, query, this.level.value));
    this.incidentTexts.clear();
    const items = matches
      .slice(-SHOWN_MAX)
      .map(({ event, index }) => this.createItem(event, store.entries[index]?.t_ms ?? event.t_ms, simulated));
    this.list.replaceChildren(...items.reverse());
    setText(this.footer, describeMatches(matches.length, events.length));
    return null;
  }

  /** Tags each event as before, at or after the cursor, and shortens those whose incident is active at the cursor. */
  override moveCursor({ entry }: Scene): void {
    for (const [event, element] of this.incidentTexts)
      setRich(element, withoutRepetition(event, this.described, entry.t_ms));

    for (const { dataset } of this.list.querySelectorAll('button')) {
      const t_ms = Number(dataset['t']);
      if (t_ms === entry.t_ms) dataset['at'] = 'now';
      else dataset['at'] = t_ms > entry.t_ms ? 'later' : 'earlier';
    }
  }

  /** Creates an event's list item. `t_ms` is where a click moves the cursor to. */
  private createItem(event: EventView, t_ms: number, simulated: boolean): HTMLElement {
    const level = worstLevel([event]);
    const what = el('span', { class: 'what' }, ...highlightGateway(event));
    if (event.kind === 'incident') this.incidentTexts.set(event, what);

    return el(
      'li',
      {},
      el(
        'button',
        { type: 'button', 'data-t': t_ms, 'data-level': level },
        el('time', {}, moment(event.t_ms, simulated)),
        el('span', { class: 'level' }, SYMBOLS[level], el('span', { class: 'sr' }, level)),
        el('span', { class: 'kind' }, event.kind),
        what,
      ),
    );
  }
}

/** Returns an event's text with the gateway name in bold. The name is prepended if the text lacks it. */
function highlightGateway({ gateway, text }: EventView): (Node | string)[] {
  if (gateway === null) return prose(text);

  const name = el('b', {}, identifier(gateway));
  const start = text.indexOf(gateway);
  if (start < 0) return [name, ...prose(` ${text}`)];
  return [...prose(text.slice(0, start)), name, ...prose(text.slice(start + gateway.length))];
}

/** Returns an event's text, or only a pointer if it started an incident that is described in the same words at `now_ms`. */
function withoutRepetition({ t_ms, text }: EventView, described: Incident[], now_ms: number): string {
  const incident = described.find(({ what, since_ms }) => text.startsWith(what) && since_ms <= t_ms && t_ms <= now_ms);
  return incident ? `\`${incident.kind}\` started: see the incident above` : text;
}

function describeMatches(matches: number, total: number): string {
  if (matches === 0) return `No match in ${total} events.`;
  if (matches > SHOWN_MAX) return `${matches - SHOWN_MAX} earlier events are not listed.`;
  return `${matches} ${pluralize(matches, 'event')}${matches < total ? ` of ${total}` : ''}.`;
}

export function worstLevel(events: EventView[]): Level {
  return (['bad', 'warn'] as const).find((wanted) => events.some(({ level }) => level === wanted)) ?? 'info';
}

/** Returns whether an event is severe enough and contains every word of the lower-case `query`. */
export function matchesFilter(event: EventView, query: string, minLevel: string): boolean {
  if (minLevel === 'bad' && event.level !== 'bad') return false;
  if (minLevel === 'warn' && event.level === 'info') return false;
  const text = `${event.kind} ${event.gateway ?? ''} ${event.text}`.toLowerCase();
  return query.split(/\s+/).every((word) => text.includes(word));
}
