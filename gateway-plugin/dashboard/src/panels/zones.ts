// The zones panel: each zone's gateways, workers and spillover. It is hidden unless the mesh has zones.
import { setText } from '../dom';
import { count, percent, rate } from '../format';
import { TERMS } from '../glossary';
import { Panel, type Scene } from '../panel';
import type { ModelView, ZoneView } from '../snapshot';
import { Table, numeric, type Column } from '../table';
import { withTables } from '../tables';

interface ZoneRow extends ZoneView {
  needed_workers: number | null;
}

const COLUMNS: Column<ZoneRow>[] = [
  { name: 'name', label: 'Zone', isId: true, text: ({ name }) => name },
  {
    name: 'gateways',
    label: 'Gateways',
    note: 'reachable',
    text: (zone) => `${zone.reachable_gateways} of ${zone.gateways}${isCutOff(zone) ? ', cut off' : ''}`,
    isAlarm: (zone) => zone.reachable_gateways < zone.gateways,
  },
  {
    name: 'workers',
    label: 'Workers',
    note: 'accepting requests',
    // If no reachable gateway lists the workers of a zone that is cut off, their number is unknown.
    text: (zone) => (isCutOff(zone) && zone.workers === 0 ? '–' : `${zone.eligible_workers} of ${zone.workers}`),
  },
  {
    name: 'needed',
    label: 'Needed workers',
    note: '1 min',
    hint: "The workers that the requests at this zone's gateways need, wherever they are served.",
    ...numeric(({ needed_workers }) => needed_workers, count),
  },
  { name: 'rate', label: 'Requests', note: '1 min', ...numeric(({ requests_per_s }) => requests_per_s, rate) },
  {
    name: 'spillover',
    label: 'Spillover',
    note: 'of requests, 1 min',
    hint: TERMS.spillover,
    ...numeric(({ spillover_ratio }) => spillover_ratio, percent),
  },
];

export class Zones extends Panel {
  private readonly table = new Table<ZoneRow>({ label: 'Zones', columns: COLUMNS, id: ({ name }) => name });

  constructor() {
    super('zones', 'Zones', TERMS.zones);
    this.body.append(this.table.root);
    this.root.hidden = true;
  }

  /** Unlike other panels, this one never stays to explain that it is empty. */
  override draw(scene: Scene): void {
    super.draw(scene);
    if (this.body.hidden) this.root.hidden = true;
  }

  protected paint(scene: Scene): string | null {
    const { zones = [], spillover_ratio, results } = scene.snapshot;
    if (zones.length === 0) return 'There are no zones.';

    const models = withTables(scene)?.snapshot.models ?? [];
    const rows = zones.map((zone) => ({
      ...zone,
      requests_per_s: results.is_rate_unknown ? null : zone.requests_per_s,
      needed_workers: neededWorkers(models, zone.name),
    }));
    this.table.draw(rows);
    setText(this.legend, spillover_ratio === undefined ? '' : `${percent(spillover_ratio)} of all requests spill over`);
    return null;
  }
}

function isCutOff({ gateways, reachable_gateways }: ZoneView): boolean {
  return gateways > 0 && reachable_gateways === 0;
}

/** Adds up the whole workers that a zone needs for each model. Returns `null` if there is no estimate. */
export function neededWorkers(models: ModelView[], zone: string): number | null {
  let total: number | null = null;
  for (const model of models) {
    const headroom = model.zones?.find((demand) => demand.zone === zone)?.headroom;
    if (headroom) total = (total ?? 0) + Math.ceil(headroom.needed_workers);
  }
  return total;
}
