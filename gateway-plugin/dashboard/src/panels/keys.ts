// The table of API keys, with one row for each key and model.
import { el, setText } from '../dom';
import { count, modelName, percent, wholePercent } from '../format';
import { TERMS } from '../glossary';
import { Panel, type Scene } from '../panel';
import { CAUSES, resultColumns } from '../results';
import type { KeyView, MeshSnapshot } from '../snapshot';
import { Table, numeric, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';

interface Row extends KeyView {
  load_share: number | null;
}

const COLUMNS: Column<Row>[] = [
  { name: 'name', label: 'Key', text: ({ name }) => name },
  { name: 'model', label: 'Model', text: ({ model }) => modelName(model) },
  {
    name: 'load', label: 'Load', note: 'share, 1 min',
    hint: 'Share of this key in the requests of the model that wait or run.',
    ...numeric(({ load_share }) => load_share, percent),
  },
  ...resultColumns(),
  {
    name: 'limited', label: 'Limited', note: '1 min',
    hint: 'Requests that the limits of this key rejected. They are no errors.',
    ...numeric(({ results }) => results.limited_share, percent),
  },
  { name: 'causes', label: 'Why computed', note: 'of computed tokens, 1 min', hint: TERMS.computed, text: causes },
  {
    name: 'changed', label: 'Changed start', note: 'of prompt tokens, 1 min', hint: TERMS['changed start'],
    value: ({ results }) => results.changed_start?.share ?? null,
    text: ({ results: { changed_start: start } }) => (start ? `${wholePercent(start.share)}, near token ${count(start.position_tokens)}` : '–'),
    isAlarm: ({ results }) => results.changed_start !== null,
  },
];

export class Keys extends Panel {
  protected override staysIfEmpty = true;
  private readonly table = new Table<Row>({ label: 'Table of keys', columns: COLUMNS, id: ({ name, model }) => `${name}\n${model}` });
  private readonly note = el('p', { class: 'quiet' });

  constructor() {
    super('keys', 'Keys', 'The API keys with requests in the last minute, the highest load first. Select a column to sort by it.');
    this.body.append(this.note, this.table.root);
  }

  protected paint(atCursor: Scene): string | null {
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;
    const { keys, keys_hidden } = scene.snapshot;
    if (keys.length === 0) return 'No request of the last minute had an API key. To see who uses the fleet, give each client a key with `[[keys]]` in the configuration.';
    this.table.draw(withLoad(scene.snapshot));
    const hidden = keys_hidden === 0 ? '' : `The ${keys.length} keys with the highest load are listed; ${count(keys_hidden)} others are not.`;
    setText(this.note, scene.note + hidden);
    return null;
  }
}

/** Adds the share of the load. Its divisor is that of the model, which includes the keys that are not listed. */
export function withLoad({ keys, models }: Pick<MeshSnapshot, 'keys' | 'models'>): Row[] {
  return keys.map((key) => {
    const total = models.find(({ name }) => name === key.model)?.results.concurrency;
    return { ...key, load_share: total ? Math.min(1, key.results.concurrency / total) : null };
  });
}

/** Returns the causes of at least 1 %, the largest first. */
function causes({ results: { computed } }: KeyView): string {
  if (!computed) return '–';
  const named = CAUSES.filter((cause) => computed[cause] >= 0.01).sort((a, b) => computed[b] - computed[a]);
  return named.map((cause) => `${cause}\u00a0${wholePercent(computed[cause])}`).join(', ');
}
