// Results of routing: predicted and reported cached tokens, outcomes, distribution of load.
import { el, fact, setText } from '../dom';
import { count, percent } from '../format';
import { LinePlot } from '../lineplot';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import { pick, points, trailing, trailingRatio } from '../series';
import type { Entry } from '../store';
import { TimePanel, type Seek } from '../timepanel';
import { key } from './matrix';

/** Period over which shares are calculated. */
const OVER_MS = 20_000;
const OUTCOMES = ['hit', 'sticky', 'miss', 'none', 'too_short', 'unscorable', 'stale', 'clock', 'off'];

export class Effect extends TimePanel {
  private readonly share = new LinePlot({
    lines: [{ label: 'reported', colour: 2, fill: true }, { label: 'predicted', colour: 0, dash: [5, 3] }], height: 92, axis: false, max: 1.02,
    value: (value) => (Math.round(value * 100) % 25 === 0 && value <= 1 ? percent(value) : ''),
  });
  private readonly balance = new LinePlot({
    lines: [{ label: 'requests', colour: 0 }, { label: 'queued tokens', colour: 1, dash: [4, 3] }], height: 60, axis: true, least: 2, value: (value) => (value === 0 ? '' : `${count(value)}×`),
  });
  private readonly facts = {
    ratio: fact(explain('accuracy', 'accuracy, 20 s')), tokens: fact('tokens, 20 s'), flight: fact(explain('in flight')),
    requests: fact(explain('imbalance', 'most requests')), queued: fact(explain('imbalance', 'longest queue')),
  };
  private readonly outcomes = el('div', { class: 'outcomes', role: 'img' });
  private readonly words = el('ul', { class: 'outcome-words' });

  constructor(seek: Seek) {
    super('effect', 'Predictions and load', 'The cached tokens that gateways predicted and that workers reported, over the last 20 s, and how evenly the workers are loaded.', seek);
    this.legend.append(key('series-3', 'reported as cached'), key('series-1-dashed', 'predicted'));
    const part = (name: string, plot: LinePlot): HTMLElement => el('div', { class: 'part' }, el('h3', {}, name), plot.root);
    this.body.prepend(el('dl', { class: 'facts small' }, ...Object.values(this.facts).map(({ root }) => root)));
    this.plot.prepend(part('share of prompt tokens', this.share), part('load: largest value divided by mean', this.balance));
    this.body.append(el('div', { class: 'outcome-row' }, el('h3', {}, explain('outcome', 'outcomes of the lookups')), this.outcomes, this.words));
  }

  protected paint(scene: Scene): string | null {
    const { store, window, snapshot, entry, cursor } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;
    const list = points(store, window.from_ms, window.to_ms);
    if (snapshot.gateways.every(({ effect }) => effect === null) && !list.some(({ entry: at }) => at?.derived.effect)) return 'There are no routing results.';
    const times = list.map(({ t_ms }) => t_ms);
    const prompt = ({ derived }: Entry): number => derived.effect?.prompt_tokens ?? 0;
    const cached = ({ derived }: Entry): number => derived.effect?.cached_tokens ?? 0;
    const predicted = ({ derived }: Entry): number => derived.effect?.predicted_tokens ?? 0;
    this.share.draw(scene, width, times, [trailingRatio(list, OVER_MS, cached, prompt), trailingRatio(list, OVER_MS, predicted, prompt)]);
    this.balance.draw(scene, width, times, [pick(list, ({ derived }) => derived.requests_balance), pick(list, ({ derived }) => derived.queued_balance)]);
    const last = trailing(store, cursor.t_ms(), OVER_MS);
    const sum = (value: (of: Entry) => number): number => last.reduce((total, at) => total + value(at), 0);
    const [prompts, caches, predictions] = [sum(prompt), sum(cached), sum(predicted)];
    const span_s = Math.max(1, Math.min(OVER_MS, cursor.t_ms() - (store.first()?.t_ms ?? 0)) / 1000);
    setText(this.facts.ratio.value, percent(predictions > 0 ? caches / predictions : null));
    setText(this.facts.tokens.value, `${count(Math.round(prompts / span_s))}/s`);
    setText(this.facts.flight.value, count(entry.derived.effect?.in_flight ?? null));
    setText(this.facts.requests.value, times_(entry.derived.requests_balance));
    setText(this.facts.queued.value, times_(entry.derived.queued_balance));
    this.bars(last);
    return null;
  }

  private bars(entries: Entry[]): void {
    const sums: Record<string, number> = {};
    for (const { derived } of entries) for (const [name, more] of Object.entries(derived.effect?.outcomes ?? {})) sums[name] = (sums[name] ?? 0) + more;
    const names = [...OUTCOMES, ...Object.keys(sums).filter((name) => !OUTCOMES.includes(name))].filter((name) => (sums[name] ?? 0) > 0);
    const total = names.reduce((sum, name) => sum + (sums[name] ?? 0), 0);
    const text = names.map((name) => `${name} ${sums[name]}`).join(', ');
    this.outcomes.setAttribute('aria-label', total === 0 ? 'No decision in the last 20 s' : `Outcomes of the last 20 s: ${text}`);
    if (this.outcomes.dataset['text'] === text && total > 0) return;
    this.outcomes.dataset['text'] = text;
    this.outcomes.replaceChildren(...names.map((name) => {
      const bar = el('span', { class: `outcome o-${OUTCOMES.indexOf(name)}`, title: name });
      bar.style.flexGrow = String(sums[name] ?? 0);
      return bar;
    }));
    if (total === 0) this.words.replaceChildren(el('li', { class: 'quiet' }, 'no decision in the last 20 s'));
    else this.words.replaceChildren(...names.map((name) => el('li', {}, el('span', { class: `dot o-${OUTCOMES.indexOf(name)}`, 'aria-hidden': 'true' }), `${name.replace('_', ' ')} ${count(sums[name] ?? 0)} (${percent((sums[name] ?? 0) / total)})`)));
  }
}

function times_(value: number | null): string {
  return value === null ? '–' : `${value.toFixed(2)}× mean`;
}
