// The routing quality panel: predicted and reported cache hit rates, load imbalance, and cache lookup outcomes.
import { el, fact, factList, setText } from '../dom';
import { count, percent } from '../format';
import { explain } from '../glossary';
import { legendKey } from '../legend';
import { LinePlot } from '../lineplot';
import type { Scene } from '../panel';
import { sum, timePoints, trailingEntries, trailingRatio, valuesAt } from '../series';
import type { Entry } from '../store';
import { TimePanel, type Seek } from '../timepanel';

/** The sliding window for rates and outcome counts. */
const WINDOW_MS = 20_000;
/** The known lookup outcomes, in display order. An outcome's index selects its colour in the style sheet. */
const OUTCOMES = ['hit', 'sticky', 'miss', 'none', 'too_short', 'unscorable', 'stale', 'clock', 'off'];

export class Routing extends TimePanel {
  private readonly hitRatePlot = new LinePlot({
    lines: [
      { label: 'reported', colour: 2, fill: true },
      { label: 'predicted', colour: 0, dash: [5, 3] },
    ],
    height: 92,
    hasTimeAxis: false,
    max: 1.02,
    formatTick: (value) => (Math.round(value * 100) % 25 === 0 && value <= 1 ? percent(value) : ''),
  });
  private readonly imbalancePlot = new LinePlot({
    lines: [
      { label: 'requests', colour: 0 },
      { label: 'queued tokens', colour: 1, dash: [4, 3] },
    ],
    height: 60,
    hasTimeAxis: true,
    softMax: 2,
    formatTick: (value) => (value === 0 ? '' : `${count(value)}×`),
  });
  private readonly facts = {
    ratio: fact(explain('accuracy', 'accuracy, 20 s')),
    tokens: fact('tokens, 20 s'),
    flight: fact(explain('in flight')),
    requests: fact(explain('imbalance', 'most requests')),
    queued: fact(explain('imbalance', 'longest queue')),
  };
  private readonly outcomeBar = el('div', { class: 'outcomes', role: 'img' });
  private readonly outcomeLegend = el('ul', { class: 'outcome-words' });

  constructor(seek: Seek) {
    super(
      'routing',
      'Predictions and load',
      'The predicted and reported cache hit rates over the last 20 s, and how evenly the workers are loaded.',
      seek,
    );
    this.legend.append(legendKey('series-3', 'reported as cached'), legendKey('series-1-dashed', 'predicted'));

    const titled = (name: string, plot: LinePlot): HTMLElement =>
      el('div', { class: 'part' }, el('h3', {}, name), plot.root);
    this.body.prepend(factList({ class: 'facts small' }, Object.values(this.facts)));
    this.plot.prepend(
      titled('cache hit rate', this.hitRatePlot),
      titled('load imbalance (peak to mean)', this.imbalancePlot),
    );
    this.body.append(
      el(
        'div',
        { class: 'outcome-row' },
        el('h3', {}, explain('outcome', 'lookup outcomes')),
        this.outcomeBar,
        this.outcomeLegend,
      ),
    );
  }

  /** Draws both plots over the visible time range, and the figures for the window that ends at the cursor. */
  protected paint(scene: Scene): string | null {
    const { store, window, snapshot, cursor } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const points = timePoints(store, window.from_ms, window.to_ms);
    const hasData =
      snapshot.gateways.some(({ routing }) => routing) || points.some(({ entry }) => entry?.derived.routing);
    if (!hasData) return 'There are no routing results.';

    const times = points.map(({ t_ms }) => t_ms);
    this.hitRatePlot.draw(scene, width, times, [
      trailingRatio(points, WINDOW_MS, cachedTokens, promptTokens),
      trailingRatio(points, WINDOW_MS, predictedTokens, promptTokens),
    ]);
    this.imbalancePlot.draw(scene, width, times, [
      valuesAt(points, ({ derived }) => derived.requests_imbalance),
      valuesAt(points, ({ derived }) => derived.queued_imbalance),
    ]);

    const recent = trailingEntries(store, cursor.t_ms(), WINDOW_MS);
    this.showFacts(scene, recent);
    this.showOutcomes(recent);
    return null;
  }

  /** Updates the figures above the plots. `recent` holds the entries in the window that ends at the cursor. */
  private showFacts({ store, cursor, entry: { derived } }: Scene, recent: Entry[]): void {
    const predicted = sum(recent.map(predictedTokens));
    setText(this.facts.ratio.value, percent(predicted > 0 ? sum(recent.map(cachedTokens)) / predicted : null));

    const history_ms = cursor.t_ms() - (store.first()?.t_ms ?? 0);
    const seconds = Math.max(1, Math.min(WINDOW_MS, history_ms) / 1000);
    setText(this.facts.tokens.value, `${count(Math.round(sum(recent.map(promptTokens)) / seconds))}/s`);

    setText(this.facts.flight.value, count(derived.routing?.in_flight ?? null));
    setText(this.facts.requests.value, formatImbalance(derived.requests_imbalance));
    setText(this.facts.queued.value, formatImbalance(derived.queued_imbalance));
  }

  /** Shows the lookup outcomes as a stacked bar with a legend. */
  private showOutcomes(recent: Entry[]): void {
    const outcomes = countOutcomes(recent);
    const total = sum(outcomes.map(([, requests]) => requests));
    const summary = outcomes.map(([name, requests]) => `${name} ${requests}`).join(', ');

    // The label contains all the data, so an unchanged label means that there is nothing to rebuild.
    const label = total === 0 ? 'No decisions in the last 20 s' : `Outcomes in the last 20 s: ${summary}`;
    if (this.outcomeBar.getAttribute('aria-label') === label) return;
    this.outcomeBar.setAttribute('aria-label', label);

    this.outcomeBar.replaceChildren();
    this.outcomeLegend.replaceChildren();
    if (total === 0) this.outcomeLegend.append(el('li', { class: 'quiet' }, 'no decisions in the last 20 s'));

    for (const [name, requests] of outcomes) {
      const colourClass = `o-${OUTCOMES.indexOf(name)}`;
      const segment = el('span', { class: `outcome ${colourClass}`, title: name });
      segment.style.flexGrow = String(requests);
      this.outcomeBar.append(segment);

      const dot = el('span', { class: `dot ${colourClass}`, 'aria-hidden': 'true' });
      const text = `${name.replace('_', ' ')} ${count(requests)} (${percent(requests / total)})`;
      this.outcomeLegend.append(el('li', {}, dot, text));
    }
  }
}

const promptTokens = ({ derived }: Entry): number => derived.routing?.prompt_tokens ?? 0;
const cachedTokens = ({ derived }: Entry): number => derived.routing?.cached_tokens ?? 0;
const predictedTokens = ({ derived }: Entry): number => derived.routing?.predicted_tokens ?? 0;

/** Returns the request count for each outcome that occurred. Outcomes that this page does not know come last. */
function countOutcomes(entries: Entry[]): [name: string, requests: number][] {
  const totals = new Map(OUTCOMES.map((name) => [name, 0]));
  for (const { derived } of entries) {
    for (const [name, requests] of Object.entries(derived.routing?.outcomes ?? {})) {
      totals.set(name, (totals.get(name) ?? 0) + requests);
    }
  }
  return [...totals].filter(([, requests]) => requests > 0);
}

function formatImbalance(value: number | null): string {
  return value === null ? '–' : `${value.toFixed(2)}× mean`;
}
