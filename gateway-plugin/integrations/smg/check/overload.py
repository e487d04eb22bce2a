"""Measures steady-state throughput with twice the agents that fit into the KV caches.

The engines are slow, so that they are the bottleneck rather than this machine. All arms run at once, on separate engines.
On a busy machine, a proxy can still add enough latency to lower its throughput. Its median turn is then longer.
"""

import asyncio
import itertools
import os
import time
from functools import partial

from clients import PAUSE_S, Conversation, failures, median_latency
from engines import start_simulated
from proxies import credentials, start_envoy, start_litellm
from report import progress
from routers import start_covey, start_embedded, start_stock
from workers import cached_share

ROUTERS = 2
WORKERS = 2
CACHE_TOKENS = 24_000
ENGINE = [
    f"--cache-tokens={CACHE_TOKENS}",
    "--prefill-tokens-per-s=1500",
    "--decode-step-ms=50",
    "--stream-interval=16",
]
FIRST_TOKENS = 2000
FOLLOW_UP_TOKENS = 64
MEAN_CONTEXT_TOKENS = 2250
AGENTS = 2 * WORKERS * CACHE_TOKENS // MEAN_CONTEXT_TOKENS

RAMP_S = 20
# In any arm, the caches sometimes thrash for a minute before admission control recovers, most often when the overload
# begins. The measurement must be long enough that one such dip does not decide the comparison.
WARMUP_S = 100
MEASUREMENT_S = 400
RATIO_MIN = 0.9
CONTROL_RATIO_MAX = 0.7

ADMISSION_CONTROL = 'admission_control."*" = true'


async def behind_litellm(lab, workers):
    sidecars = await start_covey(lab, workers, ROUTERS, settings=ADMISSION_CONTROL)
    return await asyncio.gather(*(lab.spawn(start_litellm(lab, sidecar)) for sidecar in sidecars))


async def behind_envoy(lab, workers):
    pickers = await start_covey(lab, workers, ROUTERS, "picker", ADMISSION_CONTROL)
    return [await start_envoy(lab, pickers, workers)]


BASELINE = "Covey gateways"
CANDIDATES = {
    "embedded in SMG": partial(start_embedded, count=ROUTERS, settings=ADMISSION_CONTROL),
    "behind LiteLLM": behind_litellm,
    "behind Envoy": behind_envoy,
}
CONTROLS = {
    "Covey gateways, admission off": partial(start_covey, count=ROUTERS),
    "stock SMG": partial(start_stock, count=ROUTERS),
}
ARMS = {BASELINE: partial(start_covey, count=ROUTERS, settings=ADMISSION_CONTROL), **CANDIDATES, **CONTROLS}


async def agent(lab, routers, number, tasks, replies):
    await asyncio.sleep(RAMP_S * number / AGENTS)
    for task in tasks:
        conversation = Conversation(
            lab, task, FIRST_TOKENS, FOLLOW_UP_TOKENS, credentials("team-a"), timeout_s=None, stream=True
        )
        # Lengths cycle from 4 to 8 turns. Random lengths would add noise to the measurement.
        for _ in range(4 + task % 5):
            replies.append(await conversation.turn(routers))
            await asyncio.sleep(PAUSE_S)


async def watch(phase, seconds, replies):
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        progress(
            f"{phase}, {remaining:.0f} s left; load average {os.getloadavg()[0]:.1f}; turns per arm: {[len(turns) for turns in replies.values()]}"
        )
        await asyncio.sleep(min(20, remaining))


async def throughput(lab, report):
    """With twice the agents that fit, every integration reaches 0.9x the throughput of Covey's gateways."""

    async def start(name):
        arm = lab.arm(name)
        routers = await ARMS[name](arm, await start_simulated(arm, WORKERS, ENGINE))
        # LiteLLM imports modules during its first request, which would delay the first agents by seconds.
        for router in routers:
            await Conversation(arm, seed=0, first_tokens=1, headers=credentials("team-a"), stream=True).turn([router])
        return arm, routers

    progress(f"starting {len(ARMS)} arms with {AGENTS} agents each")
    started = await asyncio.gather(*(lab.spawn(start(name)) for name in ARMS))
    replies = {name: [] for name in ARMS}
    for name, (arm, routers) in zip(ARMS, started):
        tasks = itertools.count()
        for number in range(AGENTS):
            lab.spawn(agent(arm, routers, number, tasks, replies[name]))

    await watch("warming up", WARMUP_S, replies)
    warmup_turns = {name: len(replies[name]) for name in ARMS}
    await watch("measuring", MEASUREMENT_S, replies)
    measured = {name: [reply for reply in replies[name][warmup_turns[name] :] if reply.is_complete] for name in ARMS}

    report.row("routers", "turns/min", "ratio", "cached tokens", "median turn", "slowest turn", "failed")
    for name, turns in measured.items():
        ratio = len(turns) / max(1, len(measured[BASELINE]))
        slowest_s = max((turn.latency_s for turn in turns), default=0)
        failed = failures(replies[name])
        report.row(
            name,
            round(len(turns) * 60 / MEASUREMENT_S),
            f"{ratio:.2f}",
            f"{cached_share(turns):.0%}",
            f"{median_latency(turns):.2f} s",
            f"{slowest_s:.0f} s",
            failed,
        )
        if name in CONTROLS:
            report.target(
                0 < ratio <= CONTROL_RATIO_MAX, f"control: {name}: throughput collapses to at most {CONTROL_RATIO_MAX}x"
            )
        else:
            report.target(not failed, f"{name}: no request fails")
        if name in CANDIDATES:
            report.target(ratio >= RATIO_MIN, f"{name}: throughput is at least {RATIO_MIN}x")
