// The event log. A click on an event moves the time cursor.
import { el, setText } from '../dom';
import { moment } from '../format';
import type { EventView, Level } from '../snapshot';
import { Panel, type Scene } from '../panel';
import type { Seek } from '../timepanel';

const SHOWN_MAX = 250;
const LEVELS = ['all', 'warn', 'bad'] as const;
export const SYMBOLS: Record<Level, string> = { info: '●', warn: '▲', bad: '◆' };

export class Events extends Panel {
  private readonly words = el('input', { type: 'search', placeholder: 'Filter events', 'aria-label': 'Filter events' });
  private readonly level = el('select', { 'aria-label': 'Minimum level' }, ...LEVELS.map((level) => el('option', { value: level }, level === 'all' ? 'all levels' : level === 'warn' ? 'warnings and worse' : 'bad only')));
  private readonly list = el('ol', { class: 'event-list', tabindex: 0, 'aria-label': 'Events, latest first' });
  private readonly more = el('p', { class: 'quiet' });
  private scene: Scene | null = null;
  private made = '';
  private latest: EventView | undefined;

  constructor(private readonly seek: Seek) {
    super('events', 'Events', 'Latest first. The charts mark events with the same symbols. Click an event to move the cursor.');
    this.legend.append(this.words, this.level);
    this.body.append(this.list, this.more);
    const again = (): void => { if (this.scene) this.draw(this.scene); };
    this.words.addEventListener('input', again);
    this.level.addEventListener('change', again);
    this.list.addEventListener('click', (event) => {
      const button = event.target instanceof Element ? event.target.closest('button') : null;
      if (button?.dataset['t']) this.seek(Number(button.dataset['t']));
    });
  }

  protected paint(scene: Scene): string | null {
    this.scene = scene;
    const all = scene.store.events();
    if (all.length === 0) return 'There are no events.';
    const wanted = this.words.value.trim().toLowerCase();
    const level = this.level.value;
    const found = all.filter(({ event }) => isWanted(event, wanted, level));
    // The list is kept while it has the same events, so that it keeps the focus.
    const made = `${all.length} ${wanted} ${level}`;
    const latest = all.at(-1)?.event;
    if (made !== this.made || latest !== this.latest) {
      this.latest = latest;
      this.made = made;
      const origin = scene.simulated;
      this.list.replaceChildren(...found.slice(-SHOWN_MAX).reverse().map(({ event, index }) => this.item(event, scene.store.entries[index]?.t_ms ?? event.t_ms, origin)));
      const hidden = found.length - Math.min(found.length, SHOWN_MAX);
      setText(this.more, found.length === 0 ? `No match in ${all.length} events.` : hidden > 0 ? `${hidden} earlier events are not listed.` : `${found.length} event${found.length === 1 ? '' : 's'}${found.length < all.length ? ` of ${all.length}` : ''}.`);
    }
    this.move(scene);
    return null;
  }

  override move(scene: Scene): void {
    for (const button of this.list.querySelectorAll('button')) button.dataset['at'] = Number(button.dataset['t']) > scene.entry.t_ms ? 'later' : Number(button.dataset['t']) === scene.entry.t_ms ? 'now' : 'earlier';
  }

  private item(event: EventView, t_ms: number, simulated: boolean): HTMLElement {
    const level = worstLevel([event]);
    return el('li', {}, el('button', { type: 'button', 'data-t': t_ms, 'data-level': level },
      el('time', {}, moment(event.t_ms, simulated)), el('span', { class: 'level' }, SYMBOLS[level], el('span', { class: 'sr' }, level)),
      el('span', { class: 'kind' }, event.kind), el('span', { class: 'what' }, ...sentence(event))));
  }
}

/** Returns the text with the name of the gateway in bold. */
function sentence({ gateway, text }: EventView): (Node | string)[] {
  if (gateway === null) return [text];
  const at = text.indexOf(gateway);
  if (at < 0) return [el('b', {}, gateway), ` ${text}`];
  return [text.slice(0, at), el('b', {}, gateway), text.slice(at + gateway.length)];
}

export function worstLevel(events: EventView[]): Level {
  return (['bad', 'warn'] as const).find((wanted) => events.some(({ level }) => level === wanted)) ?? 'info';
}

export function isWanted(event: EventView, words: string, level: string): boolean {
  if (level === 'bad' && event.level !== 'bad') return false;
  if (level === 'warn' && event.level === 'info') return false;
  const text = `${event.kind} ${event.gateway ?? ''} ${event.text}`.toLowerCase();
  return words.split(/\s+/).every((word) => text.includes(word));
}
