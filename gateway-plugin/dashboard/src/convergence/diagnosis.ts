// Explains the state of the mesh to an operator: which gateway has a problem, how large it is, whether requests are
// affected, and what to do. The texts avoid protocol terms.
import { count, duration, pluralize } from '../format';
import type { Incident, MeshSnapshot } from '../snapshot';
import { isMember, CONDITIONS, needsAttention, type Condition, type GatewayHealth } from './health';

const NAMES_MAX = 3;
/** How long a gateway may take to catch up before an operator should act. Equals the `lagging` incident's delay. */
const CATCH_UP_MS = 30_000;

/** The kinds of incident that keep gateways from sharing their coverage. */
const MESH_INCIDENTS = [
  'diverged',
  'partition',
  'gateway_silent',
  'pair_cut',
  'refused',
  'mesh_full',
  'no_seed',
  'wrong_clock',
  'settings_differ',
  'mesh_thread_stalled',
  'placements_lost',
  'lagging',
  'name_shared',
  'wrong_address',
];

interface Explanation {
  headline: string;
  detail: string;
  effect: string;
  action: string;
}

export interface Diagnosis extends Explanation {
  /** Selects the colour and the icon. */
  style: { word: string; icon: string };
  lasted?: Pick<GatewayHealth, 'for_ms' | 'isLowerBound'>;
  incident?: Incident;
}

interface Evidence {
  affected: GatewayHealth[];
  /** The remaining gateways, apart from those that have shut down. */
  others: GatewayHealth[];
  incident: Incident | undefined;
}

/** The conditions that have their own explanation, which replaces the text of the listed incidents. */
const RULES: { condition: Condition; kinds: string[]; explain(evidence: Evidence): Explanation }[] = [
  { condition: 'unreachable', kinds: ['partition', 'gateway_silent'], explain: explainUnreachable },
  { condition: 'wrong_clock', kinds: ['wrong_clock'], explain: explainWrongClock },
  { condition: 'lagging', kinds: ['lagging'], explain: explainLag },
  { condition: 'syncing', kinds: ['lagging'], explain: explainSyncing },
];

type State = Pick<MeshSnapshot, 't_ms' | 'verdict' | 'incidents'>;

/** Returns one diagnosis for each problem, or a single one that describes a mesh without known problems. */
export function diagnose(state: State, gateways: GatewayHealth[]): Diagnosis[] {
  const members = gateways.filter(({ condition }) => isMember(condition));
  const incidents = state.incidents.filter(({ kind }) => MESH_INCIDENTS.includes(kind));
  const diagnoses: Diagnosis[] = [];

  for (const { condition, kinds, explain } of RULES) {
    const affected = members.filter((gateway) => gateway.condition === condition);
    const others = members.filter((gateway) => gateway.condition !== condition);
    const incident = incidents.find(({ kind }) => kinds.includes(kind));
    const [longest] = affected.toSorted((one, other) => other.for_ms - one.for_ms);

    // Wait for the debounced verdict or an incident, so that a momentary delay does not call for action.
    if (!longest || (!incident && state.verdict.word === 'converged')) continue;

    const lasted = incident && longest.isLowerBound ? incidentDuration(incident, state) : longest;
    diagnoses.push({ ...explain({ affected, others, incident }), style: CONDITIONS[condition], lasted, incident });
  }

  for (const incident of incidents) {
    if (!diagnoses.some((diagnosis) => diagnosis.incident === incident)) diagnoses.push(fromIncident(incident, state));
  }
  if (diagnoses.length === 0) return [withoutKnownProblem(state, members)];

  // Gateways that are catching up come last, because any of the other problems may be the cause.
  const rank = ({ style }: Diagnosis): number => Number(style.word === 'converging');
  return diagnoses.sort((one, other) => rank(one) - rank(other));
}

export function unknownState(detail: string): Diagnosis {
  return {
    style: CONDITIONS.unknown,
    headline: 'It is unknown whether the gateways are in sync',
    detail,
    effect: 'Unknown.',
    action: "Check that this gateway is running, or open another gateway's dashboard.",
  };
}

export function describeOffset(ahead_ms: number): string {
  return `${duration(Math.abs(ahead_ms))} ${ahead_ms > 0 ? 'fast' : 'slow'}`;
}

export function describeUpdates(updates: number): string {
  return `${count(updates)} ${pluralize(updates, 'update')}`;
}

/** From one side, a stopped gateway looks like one that is cut off, so the advice covers both causes. */
function explainUnreachable({ affected, others, incident }: Evidence): Explanation {
  const action = `Check whether ${namesAre(affected)} running. If so, fix the firewall or route for the mesh port (UDP); gateways then catch up without a restart. If not, start ${pluralize(affected.length, 'it', 'them')}.`;

  if (incident?.kind === 'partition' && affected.length + others.length > 2) {
    return {
      headline: `Network partition: ${namesAre(affected)} cut off from ${names(others)}`,
      detail:
        'No messages pass between the two sides, so neither learns where the other sends prompts. A crash of the whole other side would look the same.',
      effect:
        'Yes, some. Every running gateway keeps serving, but a conversation that changes sides may be slower, and gets a 404 if it uses previous_response_id.',
      action,
    };
  }
  return {
    headline: `${namesAre(affected)} unreachable: stopped, stalled or cut off by the network`,
    detail: `No messages from ${names(affected)} reach ${names(others)}.`,
    effect: `Possibly. Requests sent to ${names(affected)} may hang, fail or miss the cache. The other gateways keep serving.`,
    action,
  };
}

function explainWrongClock({ affected, others }: Evidence): Explanation {
  const offsets = affected
    .slice(0, NAMES_MAX)
    .map(
      ({ name, clock_ahead_ms }) => `${name} is ${clock_ahead_ms === null ? 'off' : describeOffset(clock_ahead_ms)}`,
    );
  if (affected.length > NAMES_MAX) offsets.push(`${affected.length - NAMES_MAX} more are off`);

  const isFast = affected.some(({ clock_ahead_ms }) => (clock_ahead_ms ?? 0) > 0);
  const consequence = isFast
    ? 'A gateway with a fast clock stops telling the others where it sends prompts.'
    : 'A gateway with a slow clock learns late where the others send prompts.';

  // Two gateways can only tell that their clocks disagree, not which one is right.
  const machines = affected.length + others.length === 2 ? 'both machines' : names(affected);
  return {
    headline: `Wrong clock: ${offsets.join(', ')}`,
    detail: `Clocks must agree to within 0.25 s. ${consequence}`,
    effect: cacheMissEffect(affected),
    action: `Fix time synchronization (NTP) on ${machines}. No restart is needed.`,
  };
}

function explainLag(evidence: Evidence): Explanation {
  const { affected } = evidence;
  const upTo = affected.length > 1 ? 'up to ' : '';
  const lag_ms = Math.max(...affected.map(({ lag }) => lag?.ms ?? 0));
  const updates = Math.max(...affected.map(({ lag }) => lag?.updates ?? 0));

  // KV events are not counted as updates, so a gateway can lag without missing any.
  const missing = updates > 0 ? upTo + describeUpdates(updates) : 'the latest news';
  return {
    headline: `Lagging: ${namesAre(affected)} ${upTo}${duration(lag_ms)} behind`,
    detail: `${namesAre(affected)} connected, but still missing ${missing} about which prompts the workers have cached.`,
    effect: cacheMissEffect(affected),
    action: catchUpAction(evidence),
  };
}

function explainSyncing(evidence: Evidence): Explanation {
  return {
    headline: `${namesAre(evidence.affected)} copying the coverage`,
    detail: 'A gateway copies the index from a peer when it starts, or after it has missed many updates.',
    effect: cacheMissEffect(evidence.affected),
    action: catchUpAction(evidence),
  };
}

function cacheMissEffect(affected: GatewayHealth[]): string {
  return `Some may be slower, but none fail because of this. Conversations that pass through ${names(affected)} may miss the cache.`;
}

function catchUpAction({ affected, others, incident }: Evidence): string {
  if (others.some(({ condition }) => condition === 'wrong_clock'))
    return 'Fix the wrong clock first, because it can delay updates.';

  // If most gateways are behind, the sender or the network is a more likely cause than each of the receivers.
  const suspects = affected.length > others.length ? 'all gateways' : names(affected);
  const checks = `the CPU load, packet loss and log on ${suspects}`;
  if (incident || affected.some(({ for_ms }) => for_ms >= CATCH_UP_MS))
    return `Check ${checks}. If a gateway is no closer after a minute, restart it so that it copies a fresh index.`;
  return `Wait: gateways normally catch up within ${duration(CATCH_UP_MS)}. If this takes longer, check ${checks}.`;
}

function fromIncident(incident: Incident, state: State): Diagnosis {
  const word = incident.severity === 'critical' ? 'critical' : 'warning';
  return {
    style: { word, icon: word },
    headline: incident.what,
    detail: `Where: ${incident.where}.`,
    effect: incident.effect,
    action: incident.action,
    lasted: incidentDuration(incident, state),
    incident,
  };
}

function incidentDuration({ since_ms }: Incident, { t_ms }: State): Diagnosis['lasted'] {
  return { for_ms: Math.max(0, t_ms - since_ms), isLowerBound: false };
}

/** Describes a mesh without a confirmed problem. The result is green only if the verdict and every gateway agree. */
function withoutKnownProblem({ verdict }: State, members: GatewayHealth[]): Diagnosis {
  if (verdict.word === 'unknown' || members.length === 0) return unknownState(`Reason: ${verdict.why}.`);

  const unsettled = members.filter(needsAttention);
  if (unsettled.length > 0 || verdict.word !== 'converged') {
    return {
      style: CONDITIONS.unknown,
      headline: `Waiting to confirm that ${unsettled.length > 0 ? namesAre(unsettled) : 'all gateways are'} in sync`,
      detail: verdict.word === 'converged' ? 'Updates or status reports are late.' : `Last finding: ${verdict.why}.`,
      effect: 'A few conversations may miss the cache.',
      action: 'Nothing yet. Delays of a few seconds are normal, and a lasting problem will be named here.',
    };
  }

  if (members.length === 1) {
    return {
      style: CONDITIONS.in_sync,
      headline: `${names(members)} is the only gateway`,
      detail: 'A single gateway has nothing to synchronize.',
      effect: 'No.',
      action: 'Nothing. If you expected more gateways, check `--mesh-seeds`.',
    };
  }
  return {
    style: CONDITIONS.in_sync,
    headline: `All ${members.length} gateways are in sync`,
    detail: 'Every gateway learns within a second which prompts the workers have cached.',
    effect: 'No. Any gateway can route a conversation to the worker that has it cached.',
    action: 'Nothing.',
  };
}

/** Lists gateways, as in "gw-1 and gw-2" or "gw-1, gw-2, gw-3 and 9 more". */
function names(gateways: GatewayHealth[]): string {
  const parts = gateways.slice(0, NAMES_MAX).map(({ name }) => name);
  const last = gateways.length > NAMES_MAX ? `${gateways.length - NAMES_MAX} more` : (parts.pop() ?? '');
  return parts.length === 0 ? last : `${parts.join(', ')} and ${last}`;
}

function namesAre(gateways: GatewayHealth[]): string {
  return `${names(gateways)} ${pluralize(gateways.length, 'is', 'are')}`;
}
