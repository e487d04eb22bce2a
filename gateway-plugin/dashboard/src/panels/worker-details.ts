// The details of one worker: all its values, and its coverage in each replica.
import { TextTable, el, setText } from '../dom';
import { count, duration } from '../format';
import type { MeshSnapshot, WorkerView } from '../snapshot';

export class WorkerDetails {
  private readonly title = el('h3', { id: 'worker-title' });
  private readonly list = el('dl');
  private readonly values = new Map<string, HTMLElement>();
  private readonly table = new TextTable('Coverage in each replica', () => this.replicas());
  private readonly button = el('button', { type: 'button' }, 'Close');
  readonly root = el('section', { class: 'worker-details', tabindex: -1, 'aria-labelledby': 'worker-title', hidden: true }, el('header', {}, this.title, this.button), this.list, this.table.root);
  private shown: [WorkerView, MeshSnapshot] | null = null;

  /** `labels` has the name of each value. */
  constructor(labels: Map<string, Node | string>, close: () => void) {
    for (const [name, label] of labels) {
      const value = el('dd');
      this.values.set(name, value);
      this.list.append(el('div', { 'data-value': name }, el('dt', {}, label), value));
    }
    this.button.addEventListener('click', close);
    this.root.addEventListener('keydown', ({ key }) => { if (key === 'Escape') close(); });
  }

  /** Shows a worker. Values without a text are hidden. */
  show(worker: WorkerView, snapshot: MeshSnapshot, texts: Record<string, string | null>): void {
    this.shown = [worker, snapshot];
    this.root.hidden = this.list.hidden = this.table.root.hidden = false;
    setText(this.title, worker.id);
    for (const [name, value] of this.values) {
      setText(value, texts[name] ?? '');
      if (value.parentElement) value.parentElement.hidden = texts[name] === null;
    }
    this.table.draw();
  }

  showMissing(id: string): void {
    this.list.hidden = this.table.root.hidden = true;
    setText(this.title, `${id} is not listed at this moment`);
  }

  private replicas(): { head: string[]; rows: string[][] } {
    if (!this.shown) return { head: [], rows: [] };
    const [worker, snapshot] = this.shown;
    const rows = snapshot.gateways.map(({ name }, at) => {
      const coverage = worker.by[at];
      return coverage ? [name, count(coverage[1]), coverage[2].slice(0, 8), duration(coverage[5])] : [name, 'unknown', '–', '–'];
    });
    return { head: ['gateway', 'blocks', 'checksum', 'age of report'], rows };
  }
}
