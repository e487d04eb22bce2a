// Small combinators that validate the structure of received JSON at run time.
//
// A check returns `null` on success, or else a path and a message, such as `.gateways[2].name is not text`. Checks run
// on every value of every snapshot, so they build strings only on failure.
//
// Only types are checked. Implausible values pass, and the panels must be able to draw them.

export type Check = (value: unknown) => string | null;

export const text: Check = (value) => (typeof value === 'string' ? null : typeError(value, 'text'));
export const boolean: Check = (value) => (typeof value === 'boolean' ? null : typeError(value, 'true or false'));
export const anyNumber: Check = (value) => (Number.isFinite(value) ? null : typeError(value, 'a finite number'));
export const nonNegative: Check = (value) =>
  Number.isFinite(value) && (value as number) >= 0 ? null : typeError(value, 'a finite number from 0');
/** Accepts a timestamp or a sequence number, which must be exact because snapshots are ordered by it. */
export const safeInteger: Check = (value) =>
  Number.isSafeInteger(value) && (value as number) >= 0 ? null : typeError(value, 'a whole number from 0 to 2^53');

export function nullable(check: Check): Check {
  return (value) => (value === null ? null : check(value));
}

/** Accepts a field that may be absent. */
export function optional(check: Check): Check {
  return (value) => (value === undefined ? null : check(value));
}

/** Accepts an array whose elements all pass `check`. */
export function list(check: Check): Check {
  return (value) => {
    if (!Array.isArray(value)) return typeError(value, 'a list');
    for (let index = 0; index < value.length; index += 1) {
      const error = check(value[index]);
      if (error !== null) return `[${index}]${error}`;
    }
    return null;
  };
}

/** Accepts an array with a fixed type at each position. Extra elements are allowed. */
export function tuple(...checks: Check[]): Check {
  return (value) => {
    if (!Array.isArray(value)) return typeError(value, 'a row');
    for (let index = 0; index < checks.length; index += 1) {
      const error = checks[index]?.(value[index]) ?? null;
      if (error !== null) return `[${index}]${error}`;
    }
    return null;
  };
}

/** Accepts an object with the given fields. Extra fields are allowed. */
export function fields(checks: Record<string, Check>): Check {
  const entries = Object.entries(checks);
  return (value) => {
    if (!isObject(value)) return typeError(value, 'an object');
    for (const [name, check] of entries) {
      const error = check(value[name]);
      if (error !== null) return `.${name}${error}`;
    }
    return null;
  };
}

/** Accepts an object with arbitrary keys, whose values all pass `check`. */
export function record(check: Check): Check {
  return (value) => {
    if (!isObject(value)) return typeError(value, 'an object');
    for (const [name, entry] of Object.entries(value)) {
      const error = check(entry);
      if (error !== null) return `.${name.slice(0, 40)}${error}`;
    }
    return null;
  };
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value);
}

function typeError(value: unknown, expected: string): string {
  return value === undefined ? ' is missing' : ` is not ${expected}`;
}
