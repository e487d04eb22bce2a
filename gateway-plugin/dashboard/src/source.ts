// Makes the page's HTTP requests, and reads local recordings. On failure, these functions return an error message
// instead of throwing.
import { errorMessage } from './connection';
import {
  parseFoundRequests,
  parseInfo,
  parseRecording,
  type FoundRequests,
  type Info,
  type MeshSnapshot,
} from './snapshot';

const QUERY_TIMEOUT_MS = 4500;

export async function fetchInfo(signal?: AbortSignal): Promise<Info | string> {
  try {
    const response = await fetch('api/info', { cache: 'no-store', ...(signal ? { signal } : {}) });
    if (!response.ok) return `api/info: status ${response.status}`;
    return parseInfo(await response.json());
  } catch {
    return 'no response';
  }
}

export async function fetchRecording(): Promise<MeshSnapshot[] | string> {
  try {
    const response = await fetch('api/recording', { cache: 'no-store' });
    return response.ok ? parseRecording(await response.text()) : `api/recording: status ${response.status}`;
  } catch {
    return 'no response';
  }
}

/** Fetches the `recent` or `slow` requests from all gateways. */
export async function fetchRequests(order: string): Promise<FoundRequests | string> {
  try {
    const response = await get(`api/requests?order=${order}`);
    return response.ok ? parseFoundRequests(await response.json()) : `status ${response.status}`;
  } catch {
    return 'no response';
  }
}

/** Fetches the output of `covey explain` for a request, or else the reason why there is none. */
export async function fetchExplanation(id: string): Promise<{ isFound: boolean; text: string }> {
  try {
    const response = await get(`api/requests/${encodeURIComponent(id)}`);
    return { isFound: response.ok, text: await response.text() };
  } catch {
    return { isFound: false, text: 'The gateway is not responding.' };
  }
}

export function get(path: string): Promise<Response> {
  return fetch(path, { cache: 'no-store', signal: AbortSignal.timeout(QUERY_TIMEOUT_MS) });
}

/** Reads a recording from a file. */
export async function readRecording(file: File): Promise<MeshSnapshot[] | string> {
  try {
    return parseRecording(await file.text());
  } catch (thrown) {
    return `the file cannot be read (${errorMessage(thrown)})`;
  }
}
