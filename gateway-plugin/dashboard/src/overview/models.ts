// The aspects of one model. If there are several models, a table compares them and selects one.
import { attr, el, setText } from '../dom';
import { modelName } from '../format';
import { explain } from '../glossary';
import { Panel, type Scene } from '../panel';
import { resultColumns } from '../results';
import type { ModelView } from '../snapshot';
import { Table, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';
import { ASPECTS, lacksWorkers, missesSlo, shadow, type AspectSpec, type Bar } from './aspects';

const COLUMNS: Column<ModelView>[] = [
  { name: 'name', label: 'Model', text: ({ name }) => modelName(name) },
  { name: 'slo', label: 'SLO', note: '1 min', isAlarm: missesSlo, text: (model) => (model.results.goodput_share === null ? '–' : missesSlo(model) ? 'missed' : 'met') },
  { name: 'headroom', label: 'Workers', isAlarm: lacksWorkers, text: (model) => (model.headroom === null ? '–' : lacksWorkers(model) ? 'too few' : 'enough') },
  ...resultColumns('10 s'),
];

export class Models extends Panel {
  private readonly table = new Table<ModelView>({ label: 'Table of models', columns: COLUMNS, id: ({ name }) => name, select: ({ name }) => this.select(name) });
  private readonly name = el('h3');
  private readonly about = el('span');
  private readonly shadowText = el('span');
  private readonly shadow = el('p', { class: 'shadow' }, explain('shadow', 'Shadow mode'), ': ', this.shadowText);
  private readonly tiles = ASPECTS.map((spec) => new Tile(spec));
  private scene: Scene | null = null;
  private chosen: string | null = null;

  constructor() {
    super('models', 'Models', 'Models that miss their SLO come first, then the largest pools. Select a model to see its details.');
    const tiles = el('div', { class: 'aspects' }, ...this.tiles.map(({ root }) => root));
    this.body.append(this.table.root, el('div', { class: 'model' }, el('header', {}, this.name, this.about), this.shadow, tiles));
  }

  protected paint(atCursor: Scene): string | null {
    this.scene = atCursor;
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;
    // The order by size is stable. An order by traffic would move the rows all the time.
    const models = scene.snapshot.models.toSorted((a, b) => Number(missesSlo(b)) - Number(missesSlo(a)) || b.workers - a.workers);
    const model = models.find(({ name }) => name === this.chosen) ?? models[0];
    if (!model) return 'There are no models.';
    // The charts already show the results of a single model.
    this.head.hidden = models.length === 1;
    this.table.draw(models.length === 1 ? [] : models);
    this.table.mark(model.name);
    setText(this.legend, `${models.length} models`);
    setText(this.name, model.name === '*' ? modelName(model.name) : `Model ${model.name}`);
    setText(this.about, scene.note + about(model));
    const prediction = shadow(model.results);
    this.shadow.hidden = prediction === null;
    setText(this.shadowText, prediction ?? '');
    for (const tile of this.tiles) tile.draw(model);
    return null;
  }

  private select(name: string): void {
    this.chosen = name;
    if (this.scene) this.paint(this.scene);
  }
}

class Tile {
  readonly root: HTMLElement;
  private readonly value = el('b');
  private readonly unit = el('span');
  private readonly bars = el('ul');
  private readonly note = el('p', { class: 'quiet' });
  private drawn = '';

  constructor(private readonly spec: AspectSpec) {
    this.root = el('section', { class: 'aspect', 'data-aspect': spec.term },
      el('h4', {}, explain(spec.term, spec.title), el('small', {}, spec.window)),
      el('p', { class: 'lead' }, this.value, ' ', this.unit), this.bars, this.note);
  }

  draw(model: ModelView): void {
    const found = this.spec.of(model);
    const aspect = typeof found === 'string' ? { value: '–', unit: '', bars: [], note: found } : found;
    setText(this.value, aspect.value);
    setText(this.unit, aspect.unit);
    setText(this.note, aspect.note ?? '');
    attr(this.root, 'data-alarm', aspect.isAlarm ? 'true' : null);
    const texts = aspect.bars.map(({ text, share }) => `${text} ${share?.toFixed(2)}`).join();
    if (texts !== this.drawn) this.bars.replaceChildren(...aspect.bars.map(bar));
    this.drawn = texts;
  }
}

function bar({ label, text, share }: Bar): HTMLElement {
  const fill = share === undefined ? null : el('span', { class: 'fill' });
  fill?.style.setProperty('--share', `${Math.min(1, share ?? 0) * 100}%`);
  return el('li', {}, el('span', {}, label), el('span', {}, text), fill);
}

function about({ workers, eligible_workers, routing_mode }: ModelView): string {
  if (routing_mode === '' && workers === 0) return 'served by other gateways';
  const parts = eligible_workers < workers ? [`${workers - eligible_workers} of ${workers} workers unavailable`] : [];
  if (routing_mode !== '' && routing_mode !== 'on') parts.push(`routing mode ${routing_mode}`);
  return parts.join(' · ');
}
