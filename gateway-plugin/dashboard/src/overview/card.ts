// The card of a verdict: a question, its answer in a word, the reason, and some numbers.
import { attr, el, setRich, setText, svg, type Fact } from '../dom';

/** Each answer has a shape, so that it does not depend on colour. */
const SHAPES = {
  check: 'M5 12.5l4.5 4.5L19 7.5',
  arrow: 'M4 12h14M13 6.5l5.5 5.5-5.5 5.5',
  alert: 'M12 4.5v9.5M12 18.2v.6',
  cross: 'M6.5 6.5l11 11M17.5 6.5l-11 11',
  pause: 'M9 6v12M15 6v12',
  clock: 'M11 5v8l6 3',
  unequal: 'M5 9h14M5 15h14M15.5 4.5l-7 15',
  split: 'M10 5H5.5v14H10M14 5h4.5v14H14',
  question: 'M8.5 9a3.5 3.5 0 1 1 5 3.2c-1 .5-1.5 1.1-1.5 2.3M12 18.3v.5',
};

const SHAPE_OF: Record<string, keyof typeof SHAPES> = {
  served: 'check', waiting: 'pause', slow: 'clock', failing: 'alert', outage: 'cross',
  converged: 'check', converging: 'arrow', degraded: 'alert', diverged: 'unequal', partitioned: 'split',
  critical: 'cross', warning: 'alert',
};

export interface Answer {
  /** Selects colour and shape. */
  word: string;
  text: string;
  why: string;
}

export const unknown = (why: string): Answer => ({ word: 'unknown', text: 'Unknown', why });

/** Returns the round icon of a verdict or severity. */
export function icon(word: string): HTMLElement {
  const path = svg('path', { d: SHAPES[Object.hasOwn(SHAPE_OF, word) ? (SHAPE_OF[word] ?? 'question') : 'question'] });
  return el('span', { class: 'icon', 'aria-hidden': 'true' }, svg('svg', { viewBox: '0 0 24 24' }, path));
}

export class Card {
  readonly root: HTMLElement;
  private icon = icon('unknown');
  private readonly word = el('span', { class: 'word' }, 'Unknown');
  private readonly why = el('p', { class: 'why' }, 'Waiting for the first snapshot.');
  private readonly past = el('span', { class: 'past', hidden: true });

  constructor(id: string, question: HTMLElement, facts: Fact[] = []) {
    this.root = el('section', { id, class: 'card', 'aria-labelledby': `${id}-title`, 'data-word': 'unknown' },
      el('header', {}, el('h2', { id: `${id}-title` }, question), this.past),
      el('p', { class: 'answer', role: 'status' }, this.icon, this.word),
      this.why,
      el('dl', { class: 'facts' }, ...facts.map(({ root }) => root)));
  }

  /** `past` is the time of an earlier snapshot of a live stream. */
  show({ word, text, why }: Answer, past: string | null = null): void {
    if (this.root.dataset['word'] !== word) {
      const next = icon(word);
      this.icon.replaceWith(next);
      this.icon = next;
    }
    attr(this.root, 'data-word', word);
    setText(this.word, text);
    setRich(this.why, why);
    attr(this.root, 'data-past', past === null ? null : 'true');
    this.past.hidden = past === null;
    setText(this.past, past === null ? '' : `at ${past}, in the past`);
  }
}
