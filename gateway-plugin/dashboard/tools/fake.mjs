// Serves generated snapshots like a gateway, or with `--playback` like `covey-sim play`.
// Options: --gateways N, --workers N, --port N, --seed N, --models N, --tenants N, --shadow, --outage.
import { readFileSync, existsSync } from 'node:fs';
import { createServer } from 'node:http';
import { extname, join, normalize } from 'node:path';
import { parseArgs } from 'node:util';
import { pathToFileURL } from 'node:url';
import { gzipSync } from 'node:zlib';

import { requests, results } from './fake-answers.mjs';
import { FakeMesh, recorded } from './fake-snapshots.mjs';

const POLICY =
  "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; frame-ancestors 'none'; form-action 'none'";
/** A gateway stores 20 minutes. */
const HELD_MAX = 1200;
const TYPES = {
  '.html': 'text/html; charset=utf-8',
  '.js': 'text/javascript',
  '.css': 'text/css',
  '.svg': 'image/svg+xml',
};
const dist = new URL('../server/dist/', import.meta.url).pathname;

function asset(path, answer) {
  const name = normalize(path === '/' ? '/index.html' : path);
  const file = join(dist, name);
  if (!file.startsWith(dist) || !existsSync(file)) return answer.writeHead(404).end('not here');
  return answer
    .writeHead(200, {
      'content-type': TYPES[extname(file)] ?? 'application/octet-stream',
      'content-encoding': 'gzip',
      'content-security-policy': POLICY,
    })
    .end(gzipSync(readFileSync(file)));
}

const RANKS = {
  rate: (of) => of.requests_per_s,
  errors: (of) => of.failed_ratio,
  ttft: (of) => of.ttft_p50_ms,
  tpot: (of) => of.tpot_ms,
  cached: (of) => -of.cache_hit_ratio,
};

function findWorkers(mesh, query) {
  const found = [...mesh.workers.keys()].filter((at) => mesh.workers[at].id.includes(query.get('search')));
  const rank = RANKS[query.get('sort')];
  if (rank) found.sort((a, b) => rank(results(mesh, b)) - rank(results(mesh, a)));
  const workers = found.slice(0, 64).map((at) => mesh.worker(mesh.workers[at], at));
  return { gateways: mesh.pieces.map(({ name }) => name), workers, matches: found.length };
}

function explain(id, answer) {
  if (id === 'unknown') return answer.writeHead(404).end('No gateway has this request.');
  const lines = [
    'result     status 200, served in 350 ms, first token after 52 ms, 8 output tokens',
    `received   ${id} at gw-1, 2027-01-09T15:04:05Z`,
    '',
    `request    ${id}, decided by gw-1 0.5 s ago`,
    'reason     the worker has a useful part of the prompt cached, and the lowest score (cache_hit)',
    'compared   WORKER    CACHED    QUEUED  UNCACHED   EVICTED     DELAY      BUSY     SCORE',
    '           w1         1,600         0        26         0         0         0        26  selected',
    '           w2             0         0     3,226         0         0         0     3,226',
    '           all values in tokens. The lowest score wins.',
  ];
  return answer.writeHead(200, { 'content-type': 'text/plain' }).end(`${lines.join('\n')}\n`);
}

/** Returns a copy of a snapshot that keeps a stream alive without changing the page. */
const repeated = (snapshot) => ({ ...snapshot, seq: snapshot.seq + 1, t_ms: snapshot.t_ms + 1, events: [] });

/** Starts the server. `snapshots` replaces the generated ones, and a live stream then stays at the last of them. */
export function serve({
  playback = false,
  port = 0,
  gateways = 4,
  workers = 6,
  seed = 7,
  past = 60,
  every_ms = 1000,
  snapshots,
  ...story
} = {}) {
  const held = [...(snapshots ?? [])];
  const mesh = new FakeMesh({ gateways, workers, seed, start_ms: Date.now() - past * 1000, ...story });
  let isFrozen = snapshots !== undefined;
  const beat = () => {
    if (!isFrozen) mesh.step(1000);
    const snapshot = isFrozen ? repeated(held.at(-1)) : mesh.snapshot();
    held.push(snapshot);
    if (held.length > HELD_MAX) held.shift();
  };
  if (!playback) for (let at = 0; at < past; at += 1) beat();
  const timer = playback ? undefined : setInterval(beat, every_ms);
  const recording = playback ? (snapshots ?? recorded({ gateways, workers, seed, ...story })) : [];
  const json = (answer, value) =>
    answer.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(value));
  const server = createServer((request, answer) => {
    const url = new URL(request.url, 'http://localhost');
    if (url.pathname === '/api/info')
      return json(answer, {
        mode: playback ? 'playback' : 'live',
        label: playback ? `seed ${seed}` : 'gw-1',
        package_version: '0.1.0',
      });
    const stored = playback ? recording : held;
    const after = Number(url.searchParams.get('after') ?? -1);
    if (url.pathname === '/api/snapshot') {
      const last = stored.at(-1);
      if (!last) return answer.writeHead(503).end();
      return last.seq === after ? answer.writeHead(204).end() : json(answer, last);
    }
    if (url.pathname === '/api/recording') {
      const lines = stored.filter(({ seq }) => seq > after).map((snapshot) => JSON.stringify(snapshot));
      const headers = { 'content-type': 'application/jsonl', 'content-encoding': 'gzip' };
      return answer.writeHead(200, headers).end(gzipSync(lines.join('\n'), { level: 4 }));
    }
    if (url.pathname === '/api/workers') return json(answer, findWorkers(mesh, url.searchParams));
    if (url.pathname === '/api/requests') return json(answer, requests(mesh, url.searchParams.get('order')));
    if (url.pathname.startsWith('/api/requests/'))
      return explain(decodeURIComponent(url.pathname.split('/')[3]), answer);
    return asset(url.pathname, answer);
  });
  return new Promise((resolve) =>
    server.listen(port, '127.0.0.1', () =>
      resolve({
        server,
        url: `http://127.0.0.1:${server.address().port}/`,
        pause: () => clearInterval(timer),
        /** Keeps sending snapshots, but stops the mesh's clock. */
        freeze: () => {
          isFrozen = true;
        },
        mesh,
        close: () => {
          clearInterval(timer);
          server.closeAllConnections();
          server.close();
        },
      }),
    ),
  );
}

if (import.meta.url === pathToFileURL(process.argv[1]).href) {
  const [flag, number] = [{ type: 'boolean' }, { type: 'string' }];
  const { values } = parseArgs({
    options: {
      playback: flag,
      shadow: flag,
      outage: flag,
      port: number,
      gateways: number,
      workers: number,
      seed: number,
      models: number,
      tenants: number,
    },
  });
  const options = Object.entries(values).map(([name, value]) => [name, value === true || Number(value)]);
  const { url } = await serve({ port: 9099, ...Object.fromEntries(options) });
  console.log(`generated snapshots: ${url}`);
}
