// The tenant table, with one row per tenant and model. Each API key is a tenant.
import { el, setText } from '../dom';
import { count, modelName, percent, wholePercent } from '../format';
import { TERMS } from '../glossary';
import { Panel, type Scene } from '../panel';
import { FAILURE_RATE_MIN, MISS_CAUSES, resultColumns } from '../results';
import type { MeshSnapshot, TenantView } from '../snapshot';
import { Table, numeric, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';

interface Row extends TenantView {
  load_fraction: number | null;
}

const COLUMNS: Column<Row>[] = [
  { name: 'name', label: 'Tenant', isId: true, text: ({ name }) => name },
  { name: 'model', label: 'Model', isId: true, text: ({ model }) => modelName(model) },
  {
    name: 'load',
    label: 'Load',
    note: '1 min',
    hint: "This tenant's fraction of the model's queued and running requests.",
    ...numeric(({ load_fraction }) => load_fraction, percent),
    bar: ({ load_fraction }) => load_fraction,
  },
  ...resultColumns(),
  {
    name: 'limited',
    label: 'Throttled',
    note: '1 min',
    hint: "Requests rejected by this tenant's rate limits or quotas. These do not count as errors.",
    ...numeric(({ results }) => results.rate_limited_ratio, percent),
    isAlarm: ({ results }) => (results.rate_limited_ratio ?? 0) >= FAILURE_RATE_MIN,
  },
  {
    name: 'causes',
    label: 'Cache misses',
    note: 'by cause, 1 min',
    hint: TERMS['cache misses'],
    text: describeMissCauses,
  },
  {
    name: 'unstable',
    label: 'Unstable prefix',
    note: 'of prompt tokens, 1 min',
    hint: TERMS['unstable prefix'],
    value: ({ results }) => results.unstable_prefix?.ratio ?? null,
    text: ({ results: { unstable_prefix: prefix } }) =>
      prefix ? `${wholePercent(prefix.ratio)}, near token ${count(prefix.position_tokens)}` : '–',
    isAlarm: ({ results }) => results.unstable_prefix !== null,
  },
];

export class Tenants extends Panel {
  protected override showsWhenEmpty = true;
  private readonly table = new Table<Row>({
    label: 'Tenants',
    columns: COLUMNS,
    id: ({ name, model }) => `${name}\n${model}`,
  });
  private readonly note = el('p', { class: 'quiet' });

  constructor() {
    super(
      'tenants',
      'Tenants',
      'The tenants with requests in the last minute, busiest first. Select a column to sort by it.',
    );
    this.body.append(this.note, this.table.root);
  }

  protected paint(atCursor: Scene): string | null {
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;

    const { tenants, tenants_hidden } = scene.snapshot;
    if (tenants.length === 0)
      return 'No request in the last minute had an API key. To see usage by tenant, configure `[[keys]]`.';

    this.table.draw(withLoad(scene.snapshot));
    const hidden =
      tenants_hidden === 0
        ? ''
        : `The ${tenants.length} busiest tenants are listed; ${count(tenants_hidden)} others are not.`;
    setText(this.note, scene.note + hidden);
    return null;
  }
}

/** Adds each tenant's fraction of its model's load. The model's total includes the tenants that are not listed. */
export function withLoad({ tenants, models }: Pick<MeshSnapshot, 'tenants' | 'models'>): Row[] {
  return tenants.map((tenant) => {
    const total = models.find(({ name }) => name === tenant.model)?.results.concurrency;
    return { ...tenant, load_fraction: total ? Math.min(1, tenant.results.concurrency / total) : null };
  });
}

/** Lists the causes that account for at least 1 % of the misses, largest first. */
function describeMissCauses({ results: { miss_causes } }: TenantView): string {
  if (!miss_causes) return '–';
  const significant = MISS_CAUSES.filter((cause) => miss_causes[cause] >= 0.01).sort(
    (a, b) => miss_causes[b] - miss_causes[a],
  );
  return significant.map((cause) => `${cause}\u00a0${wholePercent(miss_causes[cause])}`).join(', ');
}
