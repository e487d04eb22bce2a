// The top of the convergence page: one card for each diagnosis.
import { el, setRich, setText } from '../dom';
import { duration, moment, percent, wholePercent } from '../format';
import { icon } from '../overview/card';
import { describeChanges, runbookLink, setRunbook } from '../overview/incidents';
import type { Scene } from '../panel';
import { diagnose, unknownState, type Diagnosis } from './diagnosis';

export class Summary {
  readonly root = el('section', { id: 'summary', 'aria-label': 'Diagnosis' });
  private cards: DiagnosisCard[] = [];
  private stylesKey = '';

  draw(scene: Scene): void {
    const { snapshot, entry, connection, cursor } = scene;
    const isOutdated = connection.kind === 'broken' && cursor.live;
    const diagnoses = isOutdated
      ? [unknownState('This page has lost its connection. The table shows the last known state.')]
      : diagnose(snapshot, [...entry.derived.health.values()]);

    // Reuse the cards, so that the focus and a text selection survive new snapshots.
    const stylesKey = diagnoses.map(({ style }) => `${style.word} ${style.icon}`).join();
    if (stylesKey !== this.stylesKey) {
      this.stylesKey = stylesKey;
      this.cards = diagnoses.map((diagnosis) => new DiagnosisCard(diagnosis));
      this.root.replaceChildren(...this.cards.map(({ root }) => root));
    }
    diagnoses.forEach((diagnosis, index) => this.cards[index]?.draw(diagnosis, scene));
  }
}

class DiagnosisCard {
  readonly root: HTMLElement;
  private readonly headline = el('h2');
  private readonly since = el('span');
  private readonly runbook = runbookLink();
  private readonly detail = el('dd');
  private readonly effect = el('dd');
  private readonly measured = el('dd', { class: 'quiet' });
  private readonly action = el('dd');
  private readonly changes = el('dd', { class: 'quiet' });

  constructor({ style }: Diagnosis) {
    this.root = el(
      'article',
      { class: 'diagnosis', 'data-word': style.word },
      el('header', {}, icon(style.icon), this.headline, el('p', {}, this.since, this.runbook)),
      el(
        'dl',
        {},
        el('div', {}, el('dt', {}, 'What is happening'), this.detail, this.changes),
        el('div', {}, el('dt', {}, 'Does this affect requests?'), this.effect, this.measured),
        el('div', {}, el('dt', {}, 'What to do'), this.action),
      ),
    );
  }

  draw({ headline, detail, effect, action, lasted, incident }: Diagnosis, scene: Scene): void {
    setRich(this.headline, headline);
    setRich(this.detail, detail);
    setRich(this.effect, effect);
    setRich(this.action, action);
    setText(this.since, lasted ? `since ${describeStart(lasted, scene)}` : '');
    setText(this.measured, lasted ? describeResults(lasted.for_ms, scene) : '');
    setText(this.changes, describeChanges(incident?.changes, scene.simulated));
    setRunbook(this.runbook, incident?.kind);
  }
}

/** Says when a condition began, as in "13:05:41 (15 s ago)". */
export function describeStart({ for_ms, isLowerBound }: NonNullable<Diagnosis['lasted']>, scene: Scene): string {
  const start = moment(Math.max(0, scene.snapshot.t_ms - for_ms), scene.simulated, false);
  return isLowerBound ? `${start} or earlier` : `${start} (${duration(for_ms)} ago)`;
}

/** Reports the current failure rate, and compares the cache hit rate with its value `for_ms` ago if that is known. */
function describeResults(for_ms: number, { snapshot, store, entry }: Scene): string {
  const { failed_ratio, cache_hit_ratio } = snapshot.results;
  if (failed_ratio === null) return '';

  const isOneSide = snapshot.verdict.missing > 0 && snapshot.source.viewer !== null;
  const failures = `Measured${isOneSide ? ' on the reachable gateways' : ''}: ${percent(failed_ratio)} failed`;
  if (cache_hit_ratio === null) return `${failures}.`;

  const start_ms = entry.t_ms - for_ms;
  const earlier = store.entries[store.indexAt(start_ms)];
  const ratioBefore = earlier && earlier.t_ms <= start_ms ? earlier.snapshot.results.cache_hit_ratio : null;
  const comparison = ratioBefore === null ? '' : ` (${wholePercent(ratioBefore)} before)`;
  return `${failures}, cache hit rate ${wholePercent(cache_hit_ratio)}${comparison}.`;
}
