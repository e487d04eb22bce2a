// One row for each model: its workers, the results of its requests, and the cache curve of its pool.
import { attr, el, setText } from '../dom';
import { count } from '../format';
import { explain } from '../glossary';
import type { CurveView, ModelView } from '../snapshot';
import { bars, conclusion } from './curve';
import { Results } from './results';
import { shadowGain } from './verdicts';

/** Number of models that are shown without a click. */
const FIRST_MAX = 3;

export class Models {
  private readonly list = el('ul');
  private readonly more = el('button', { type: 'button', class: 'all-models', 'aria-expanded': 'false', hidden: true });
  readonly root = el('section', { id: 'models', 'aria-label': 'Models', hidden: true }, this.list, this.more);
  private rows = new Map<string, Row>();
  private models: ModelView[] = [];
  private showsAll = false;

  constructor() {
    this.more.addEventListener('click', () => {
      this.showsAll = !this.showsAll;
      this.draw(this.models);
    });
  }

  draw(models: ModelView[]): void {
    this.models = models;
    this.root.hidden = models.length === 0;
    this.more.hidden = models.length <= FIRST_MAX;
    attr(this.more, 'aria-expanded', String(this.showsAll));
    setText(this.more, this.showsAll ? `Show only the ${FIRST_MAX} largest pools` : `Show all ${models.length} models`);
    // The order by size is stable. An order by traffic would move the rows all the time.
    const shown = [...models].sort((a, b) => b.workers - a.workers).slice(0, this.showsAll ? undefined : FIRST_MAX);
    const before = this.rows;
    this.rows = new Map(shown.map((model) => [model.name, before.get(model.name) ?? new Row(model.name)]));
    for (const model of shown) this.rows.get(model.name)?.draw(model);
    if ([...before.keys()].join() !== [...this.rows.keys()].join()) this.list.replaceChildren(...[...this.rows.values()].map(({ root }) => root));
  }
}

class Row {
  readonly root: HTMLElement;
  private readonly about = el('span', { class: 'about' });
  private readonly results = new Results();
  private readonly shadowText = el('span');
  private readonly shadow = el('p', { class: 'shadow' }, explain('shadow', 'Shadow mode'), ': ', this.shadowText);
  private readonly conclusion = el('p', { class: 'conclusion' });
  private readonly bars = el('ol', { class: 'curve-bars' });
  private readonly curve = el('figure', { class: 'curve' }, el('figcaption', {}, explain('cache curve', 'Hit ratio'), ' with one pooled cache of ¼ to 4 times the memory'), this.bars);
  private drawn = '';

  constructor(name: string) {
    const { requests, errors, firstToken, cached, through } = this.results;
    const facts = el('dl', { class: 'facts' }, ...[requests, errors, firstToken, cached, through].map(({ root }) => root));
    const head = el('header', {}, el('h2', {}, name === '*' ? 'Any model' : name), this.about);
    this.root = el('li', { class: 'model' }, el('div', {}, head, facts, this.shadow, this.conclusion), this.curve);
  }

  draw({ workers, eligible_workers, routing_mode, results, curve }: ModelView): void {
    const about = [routing_mode === '' && workers === 0 ? 'served by other gateways' : `${eligible_workers} of ${workers} workers available`];
    if (curve) about.push(`cache of ${count(curve.capacity_tokens)} tokens`);
    if (routing_mode !== '' && routing_mode !== 'on') about.push(`routing mode ${routing_mode}`);
    setText(this.about, about.join(' · '));
    this.results.draw(results);
    const shadow = shadowGain(results);
    this.shadow.hidden = shadow === null;
    setText(this.shadowText, shadow?.sentence ?? '');
    this.drawCurve(curve);
  }

  private drawCurve(curve: CurveView | null): void {
    this.curve.hidden = this.conclusion.hidden = curve === null;
    const key = JSON.stringify(curve);
    if (!curve || key === this.drawn) return;
    this.drawn = key;
    setText(this.conclusion, conclusion(curve));
    this.bars.replaceChildren(...bars(curve));
  }
}
