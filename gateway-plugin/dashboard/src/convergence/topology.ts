// Combines what both ends report about each link, and grades the links for display.
//
// The grades are a colour scale, not a diagnosis. Only the gateway decides whether something is an incident.
import { duration, percent, pluralize } from '../format';
import { compareNames, compareZones } from '../order';
import { LINK, type GatewayView, type LinkView } from '../snapshot';

/** Round trips within one region are much shorter than this. */
export const SLOW_RTT_MS = 30;
/** Round trips between continents are shorter than this. */
export const SLOW_RTT_BETWEEN_ZONES_MS = 400;
/** The loss at which gateways raise an incident if it lasts. */
export const LOSSY_RATIO = 0.02;
const LABEL_CHARS_MAX = 14;
/** The characters that a label keeps on each side of a position at which names differ. */
const CONTEXT_CHARS = 3;

/** The grades' labels, worst first. */
export const GRADES = { down: 'Down', lossy: 'Lossy', slow: 'Slow', unknown: 'No report', healthy: 'Healthy' } as const;

export type Grade = keyof typeof GRADES;
export const WORST_FIRST = Object.keys(GRADES) as Grade[];

export interface Member {
  gateway: GatewayView;
  /** The position in `snapshot.gateways`. */
  index: number;
  /** The position in the drawing. */
  position: number;
  label: string;
}

/** The link between two gateways. A link that does not work has no measurements. */
export interface Link {
  one: Member;
  other: Member;
  grade: Grade;
  rtt_ms: number | null;
  /** The packet loss from `one` to `other`, and back. */
  losses: (number | null)[];
  /** The loss in the worse direction. */
  loss: number | null;
}

export interface Topology {
  /** Sorted by zone. Within a zone, the unreachable gateways come last, so that a partition forms blocks in the matrix. */
  members: Member[];
  /** Worst first. */
  links: Link[];
}

export function topology(gateways: GatewayView[]): Topology {
  const present = gateways.filter(({ left }) => !left);
  present.sort(
    (one, other) =>
      compareZones(one, other) ||
      Number(isUnreachable(one)) - Number(isUnreachable(other)) ||
      compareNames(one.name, other.name),
  );
  const labels = shortNames(present.map(({ name }) => name));
  const members = present.map((gateway, position) => ({
    gateway,
    index: gateways.indexOf(gateway),
    position,
    label: labels[position] ?? gateway.name,
  }));

  const links = members.flatMap((one) => members.slice(one.position + 1).map((other) => linkBetween(one, other)));
  return { members, links: links.sort(compareLinks) };
}

export function isUnreachable({ health }: GatewayView): boolean {
  return health.condition === 'unreachable';
}

/** Moves the bad links between reachable gateways to the front, because an unreachable one's would crowd them out. */
export function worstLinks(links: Link[]): Link[] {
  const isNotable = ({ one, other, grade }: Link): boolean =>
    grade !== 'healthy' && !isUnreachable(one.gateway) && !isUnreachable(other.gateway);
  return [...links.filter(isNotable), ...links.filter((link) => !isNotable(link))];
}

/** Returns whether a link's round trip is longer than the distance between its gateways explains. */
export function isSlow({ one, other, rtt_ms }: Link): boolean {
  const zones = [one.gateway.zone, other.gateway.zone];
  const isBetweenZones = !zones.includes(undefined) && zones[0] !== zones[1];
  return (rtt_ms ?? 0) >= (isBetweenZones ? SLOW_RTT_BETWEEN_ZONES_MS : SLOW_RTT_MS);
}

/** Returns the members of each zone, which are adjacent in the drawing. */
export function membersByZone(members: Member[]): Map<string, Member[]> {
  const zones = new Map<string, Member[]>();
  for (const member of members) {
    const { zone } = member.gateway;
    if (zone !== undefined) zones.set(zone, [...(zones.get(zone) ?? []), member]);
  }
  return zones;
}

export const isLossy = ({ loss }: Link): boolean => (loss ?? 0) >= LOSSY_RATIO;
export const works = ({ grade }: Link): boolean => grade !== 'down' && grade !== 'unknown';

export function linkBetween(one: Member, other: Member): Link {
  const ends = [one.gateway.links[other.index], other.gateway.links[one.index]];
  const link: Link = { one, other, grade: 'unknown', rtt_ms: null, losses: [], loss: null };
  if (ends.some((end) => end?.[LINK.works] === false)) return { ...link, grade: 'down' };
  if (!ends.some((end) => end?.[LINK.works])) return link;

  link.rtt_ms = highest(ends.map((end) => thousandths(end, LINK.rtt_us)));
  link.losses = ends.map((end) => thousandths(end, LINK.loss_permille));
  link.loss = highest(link.losses);

  if (isLossy(link)) link.grade = 'lossy';
  else link.grade = isSlow(link) ? 'slow' : 'healthy';
  return link;
}

/** Counts the links that are not healthy, as in "1 of 3 links is losing packets, and all are slow". */
export function describeLinks(links: Link[]): string {
  const counts: [number, string][] = [
    [links.filter(({ grade }) => grade === 'down').length, 'down'],
    [links.filter(isLossy).length, 'losing packets'],
    [links.filter(isSlow).length, 'slow'],
    [links.filter(({ grade }) => grade === 'unknown').length, 'not reported'],
  ];
  const found = counts.filter(([count]) => count > 0);
  if (found.length === 0) found.push([links.length, 'healthy']);
  if (links.length === 1) return `The link is ${found.map(([, state]) => state).join(' and ')}`;

  const clauses = found.map(([count, state], index) => {
    const isAll = count === links.length;
    const predicate = `${pluralize(count, 'is', 'are')} ${state}`;
    if (index === 0) return `${isAll ? 'All' : `${count} of`} ${links.length} links ${predicate}`;
    return `${index === found.length - 1 ? 'and ' : ''}${isAll ? 'all' : count} ${predicate}`;
  });
  return clauses.join(', ');
}

/** Describes a link in full, for its tooltip. */
export function describeLink(link: Link): string {
  const names = [link.one.gateway, link.other.gateway].map(({ name, zone }) => (zone ? `${name} (${zone})` : name));
  if (!works(link)) return `${names.join(' ↔ ')}: ${GRADES[link.grade].toLowerCase()}`;

  const losses = link.losses.map((loss, end) => `Loss from ${names[end]}: ${percent(loss)}`);
  return [names.join(' ↔ '), `Round trip: ${roundTrip(link.rtt_ms)}`, ...losses].join('\n');
}

export function roundTrip(ms: number | null): string {
  return duration(ms === null ? null : Math.round(ms * 10) / 10);
}

export function highest(values: (number | null)[]): number | null {
  const known = values.filter((value) => value !== null);
  return known.length > 0 ? Math.max(...known) : null;
}

/** Returns a measurement divided by 1,000, or `null` if it is unknown or outdated. */
function thousandths(
  end: LinkView | null | undefined,
  field: (typeof LINK)['rtt_us' | 'loss_permille'],
): number | null {
  const value = end?.[LINK.works] ? end[field] : null;
  return value === null ? null : value / 1000;
}

function compareLinks(one: Link, other: Link): number {
  if (one.grade !== other.grade) return WORST_FIRST.indexOf(one.grade) - WORST_FIRST.indexOf(other.grade);

  // Whole milliseconds keep the order of similar links from changing with every snapshot.
  const byRtt = Math.floor(other.rtt_ms ?? 0) - Math.floor(one.rtt_ms ?? 0);
  const byLoss = (other.loss ?? 0) - (one.loss ?? 0);
  return one.grade === 'slow' ? byRtt : byLoss || byRtt;
}

/** Shortens names so that they can still be told apart. */
export function shortNames(names: string[]): string[] {
  const labels = names.map(shortName);
  if (new Set(labels).size === new Set(names).size) return labels;
  return names.map((name) => (name.length <= LABEL_CHARS_MAX ? name : aroundDifferences(name, names)));
}

/** Keeps only the surroundings of the first position at which `name` differs from each of the other names. */
function aroundDifferences(name: string, names: string[]): string {
  const positions = names.filter((other) => other !== name).map((other) => commonPrefixLength(name, other));
  const isKept = (index: number): boolean => positions.some((position) => Math.abs(position - index) <= CONTEXT_CHARS);
  return name.replace(/./gs, (char, index: number) => (isKept(index) ? char : '…')).replace(/…+/g, '…');
}

function commonPrefixLength(one: string, other: string): number {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length += 1;
  return length;
}

/** Drops a host's domain, and then whole parts from the start of a long name, because pods differ at the end. */
export function shortName(name: string): string {
  if (name.length <= LABEL_CHARS_MAX) return name;
  const host = name.replace(/\.[a-z].*/i, '');
  if (host.length <= LABEL_CHARS_MAX) return host;

  const end = host.slice(-LABEL_CHARS_MAX);
  const separator = end.slice(0, -1).search(/[-._]/);
  return `…${end.slice(Math.max(0, separator) + 1)}`;
}
