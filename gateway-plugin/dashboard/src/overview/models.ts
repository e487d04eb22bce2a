// The summary tiles ("aspects") for one model. With several models, a table compares them and selects the one to show.
import { attr, el, prose, setRich, setText } from '../dom';
import { modelName } from '../format';
import { explain } from '../glossary';
import { Panel, type Scene } from '../panel';
import { resultColumns } from '../results';
import type { ModelView } from '../snapshot';
import { Table, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';
import { ASPECTS, describeShadowMode, lacksWorkers, missesSlo, type AspectSpec, type Bar } from './aspects';

const COLUMNS: Column<ModelView>[] = [
  { name: 'name', label: 'Model', isId: true, text: ({ name }) => modelName(name) },
  { name: 'slo', label: 'SLO', note: '1 min', isAlarm: missesSlo, text: sloStatus },
  { name: 'headroom', label: 'Workers', isAlarm: lacksWorkers, text: capacityStatus },
  ...resultColumns('10 s'),
];

export class Models extends Panel {
  private readonly table = new Table<ModelView>({
    label: 'Table of models',
    columns: COLUMNS,
    id: ({ name }) => name,
    onSelect: ({ name }) => this.select(name),
  });
  private readonly name = el('h3');
  private readonly about = el('span');
  private readonly shadowText = el('span');
  private readonly shadow = el('p', { class: 'shadow' }, explain('shadow', 'Shadow mode'), ': ', this.shadowText);
  private readonly tiles = ASPECTS.map((spec) => new Tile(spec));
  private scene: Scene | null = null;
  private selected: string | null = null;

  constructor() {
    super(
      'models',
      'Models',
      'Models that miss their SLO come first, then the largest pools. Select a model to see its details.',
    );
    const tiles = el('div', { class: 'aspects' }, ...this.tiles.map(({ root }) => root));
    this.body.append(
      this.table.root,
      el('div', { class: 'model' }, el('header', {}, this.name, this.about), this.shadow, tiles),
    );
  }

  /** Draws the model table, and the tiles for the selected model or else the first one. */
  protected paint(atCursor: Scene): string | null {
    this.scene = atCursor;
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;

    // Models that miss their SLO come first, then the largest pools. Sorting by traffic would keep moving the rows.
    const models = scene.snapshot.models.toSorted(
      (a, b) => Number(missesSlo(b)) - Number(missesSlo(a)) || b.workers - a.workers,
    );
    const model = models.find(({ name }) => name === this.selected) ?? models[0];
    if (!model) return 'There are no models.';

    // With a single model, the table would only repeat the charts.
    this.head.hidden = models.length === 1;
    this.table.draw(models.length === 1 ? [] : models);
    this.table.highlight(model.name);
    setText(this.legend, `${models.length} models`);

    setRich(this.name, model.name === '*' ? modelName(model.name) : `Model ${model.name}`);
    setText(this.about, scene.note + describePool(model));
    const prediction = describeShadowMode(model.results);
    this.shadow.hidden = prediction === null;
    setText(this.shadowText, prediction ?? '');
    for (const tile of this.tiles) tile.draw(model);
    return null;
  }

  private select(name: string): void {
    this.selected = name;
    if (this.scene) this.paint(this.scene);
  }
}

/** Displays one aspect: a headline value, a list of bars and a note. */
class Tile {
  readonly root: HTMLElement;
  private readonly value = el('b');
  private readonly unit = el('span');
  private readonly bars = el('ul');
  private readonly note = el('p', { class: 'quiet' });
  private drawnKey = '';

  constructor(private readonly spec: AspectSpec) {
    this.root = el(
      'section',
      { class: 'aspect', 'data-aspect': spec.term },
      el('h4', {}, explain(spec.term, spec.title), el('small', {}, spec.window)),
      el('p', { class: 'lead' }, this.value, ' ', this.unit),
      this.bars,
      this.note,
    );
  }

  draw(model: ModelView): void {
    const content = this.spec.compute(model);
    const aspect = typeof content === 'string' ? { value: '–', unit: '', bars: [], note: content } : content;
    setText(this.value, aspect.value);
    setText(this.unit, aspect.unit);
    setText(this.note, aspect.note ?? '');
    attr(this.root, 'data-alarm', aspect.isAlarm ? 'true' : null);

    // Rebuild the bars only if they changed visibly.
    const key = aspect.bars.map(({ label, text, fraction }) => `${label} ${text} ${fraction?.toFixed(2)}`).join();
    if (key !== this.drawnKey) this.bars.replaceChildren(...aspect.bars.map(createBar));
    this.drawnKey = key;
  }
}

function sloStatus(model: ModelView): string {
  if (model.results.goodput_ratio === null) return '–';
  return missesSlo(model) ? 'missed' : 'met';
}

function capacityStatus(model: ModelView): string {
  if (model.headroom === null) return '–';
  return lacksWorkers(model) ? 'too few' : 'enough';
}

function createBar({ label, text, fraction }: Bar): HTMLElement {
  const fill = fraction === undefined ? null : el('span', { class: 'fill' });
  fill?.style.setProperty('--share', `${Math.min(1, fraction ?? 0) * 100}%`);
  return el('li', {}, el('span', {}, label), el('span', {}, ...prose(text)), fill);
}

/** Notes anything unusual about a model's pool. Returns an empty string if all is normal. */
function describePool({ workers, eligible_workers, routing_mode }: ModelView): string {
  if (routing_mode === '' && workers === 0) return 'served by other gateways';
  const parts = eligible_workers < workers ? [`${workers - eligible_workers} of ${workers} workers unavailable`] : [];
  if (routing_mode !== '' && routing_mode !== 'on') parts.push(`routing mode ${routing_mode}`);
  return parts.join(' · ');
}
