// The incident list, worst first. Each row says what is wrong, where, since when, what the effect is, and what to do.
import runbookUrl from 'virtual:runbook';
import { attr, el, setRich, setText } from '../dom';
import { duration, moment } from '../format';
import type { Scene } from '../panel';
import type { Change, Incident } from '../snapshot';
import { icon } from './card';

/** Warnings about links that are down. Their severity says that they page nobody, but a link that is down is red. */
const LINKS_DOWN = ['gateway_silent', 'pair_cut'];

/** Returns the word that selects the colour for the worst of `incidents`. */
export function colourOf(incidents: Pick<Incident, 'kind' | 'severity'>[]): string {
  if (incidents.some(({ severity }) => severity === 'critical')) return 'critical';
  return incidents.some(({ kind }) => LINKS_DOWN.includes(kind)) ? 'partitioned' : 'warning';
}

export class Incidents {
  private readonly title = el('h2', { id: 'incidents-title', 'aria-live': 'polite' });
  private readonly list = el('ol');
  readonly root = el(
    'section',
    { id: 'incidents', 'aria-labelledby': 'incidents-title', hidden: true },
    this.title,
    this.list,
  );
  private rows = new Map<string, IncidentRow>();

  /** Shows `incidents`. Unless `areAll` is set, they are a selection from the snapshot at the cursor. */
  draw({ snapshot, simulated, connection, cursor }: Scene, incidents: Incident[], areAll: boolean): void {
    // "No incidents" would be false reassurance while disconnected, or if some are filtered out.
    const isComplete = areAll && !(connection.kind === 'broken' && cursor.live);
    this.root.hidden = incidents.length === 0 && !isComplete;
    this.title.classList.toggle('sr', incidents.length > 0);
    attr(this.root, 'data-count', String(incidents.length));
    setText(this.title, heading(incidents.length));

    // Reuse the existing rows, so that a text selection survives new snapshots.
    const previous = this.rows;
    this.rows = new Map();
    for (const [index, incident] of incidents.entries()) {
      const key = `${index} ${incident.kind} ${incident.severity}`;
      const row = previous.get(key) ?? new IncidentRow(incident);
      row.draw(incident, snapshot.t_ms, simulated);
      this.rows.set(key, row);
    }

    const haveRowsChanged = [...previous.keys()].join() !== [...this.rows.keys()].join();
    if (haveRowsChanged) this.list.replaceChildren(...[...this.rows.values()].map(({ root }) => root));
  }
}

function heading(count: number): string {
  if (count === 0) return 'No incidents';
  return count === 1 ? '1 incident' : `${count} incidents, worst first`;
}

/** Lists the restarts and reloads that preceded an incident. Returns an empty string if there were none. */
function describeChanges(changes: Change[] | undefined, simulated: boolean): string {
  if (!changes?.length) return '';
  const texts = changes.map(({ t_ms, text }) => `${text} (${moment(t_ms, simulated, false)})`);
  return `Preceded by: ${texts.join('; ')}`;
}

class IncidentRow {
  readonly root: HTMLElement;
  private readonly what = el('h3', { class: 'what' });
  private readonly where = el('dd', { class: 'where' });
  private readonly since = el('span', { class: 'since' });
  private readonly effect = el('dd', { class: 'effect' });
  private readonly action = el('dd', { class: 'action' });
  private readonly changes = el('p', { class: 'changes' });

  constructor({ kind, severity }: Incident) {
    const word = severity === 'critical' ? 'critical' : 'warning';
    const runbook = el(
      'a',
      { class: 'runbook', href: `${runbookUrl}#${kind}`, target: '_blank', rel: 'noreferrer' },
      'Runbook',
    );
    const labelled = (name: string, value: HTMLElement): HTMLElement => el('div', {}, el('dt', {}, name), value);

    this.root = el(
      'li',
      { class: 'incident', 'data-kind': kind, 'data-word': colourOf([{ kind, severity }]) },
      el(
        'header',
        {},
        icon(word),
        this.what,
        el('p', {}, el('span', { class: 'severity' }, severity), ' since ', this.since, runbook),
      ),
      el('dl', {}, labelled('Where', this.where), labelled('Effect', this.effect), labelled('What to do', this.action)),
      this.changes,
    );
  }

  draw(incident: Incident, t_ms: number, simulated: boolean): void {
    setRich(this.what, incident.what);
    setRich(this.where, incident.where);
    setText(
      this.since,
      `${moment(incident.since_ms, simulated, false)} (${duration(Math.max(0, t_ms - incident.since_ms))})`,
    );
    setRich(this.effect, incident.effect);
    setRich(this.action, incident.action);
    setRich(this.changes, describeChanges(incident.changes, simulated));
  }
}
