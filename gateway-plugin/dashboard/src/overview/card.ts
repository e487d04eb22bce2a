// A verdict card: a question, a one-word answer, and the reason.
import { attr, el, setRich, setText, svg } from '../dom';

/** SVG paths for the icons. Every answer has a distinct shape, so that its meaning does not depend on colour. */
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

const SHAPE_BY_WORD: Record<string, keyof typeof SHAPES> = {
  served: 'check',
  waiting: 'pause',
  slow: 'clock',
  failing: 'alert',
  outage: 'cross',
  converged: 'check',
  converging: 'arrow',
  degraded: 'alert',
  diverged: 'unequal',
  partitioned: 'split',
  critical: 'cross',
  warning: 'alert',
};

export interface Answer {
  /** The verdict, which selects the colour and the icon. */
  word: string;
  text: string;
  why: string;
}

export const unknown = (why: string): Answer => ({ word: 'unknown', text: 'Unknown', why });

/** Creates the round icon for a verdict or a severity. Unrecognized words get a question mark. */
export function icon(word: string): HTMLElement {
  const shape = Object.hasOwn(SHAPE_BY_WORD, word) ? SHAPE_BY_WORD[word] : undefined;
  const path = svg('path', { d: SHAPES[shape ?? 'question'] });
  return el('span', { class: 'icon', 'aria-hidden': 'true' }, svg('svg', { viewBox: '0 0 24 24' }, path));
}

export class Card {
  readonly root: HTMLElement;
  private icon = icon('unknown');
  private readonly word = el('span', { class: 'word' }, 'Unknown');
  private readonly why = el('p', { class: 'why' }, 'Waiting for the first snapshot.');
  private readonly past = el('span', { class: 'past', hidden: true });

  constructor(id: string, question: HTMLElement) {
    this.root = el(
      'section',
      { id, class: 'card', 'aria-labelledby': `${id}-title`, 'data-word': 'unknown' },
      el('header', {}, el('h2', { id: `${id}-title` }, question), this.past),
      el('p', { class: 'answer', role: 'status' }, this.icon, this.word),
      this.why,
    );
  }

  /** Displays an answer. `past` is the formatted time if the user is looking at an earlier moment of a live stream. */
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
