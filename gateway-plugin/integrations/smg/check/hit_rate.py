"""Compares the cache hit rate of follow-up turns between one and four SMG instances, as the workers measure it."""

import asyncio
import random
from functools import partial

from clients import conversations, failures, play
from model import WORDS
from report import progress
from routers import start_embedded, start_stock
from workers import TRANSPORTS, start_workers, take_hit_rate

# At 15 requests per second, each conversation pauses for two seconds. Shorter pauses would handicap SMG's own mesh.
CONVERSATIONS = 30
CONCURRENT_ARMS = 3
TOLERANCE = 0.02
# Perfect routing reaches 84 %, because each turn adds new tokens. This floor catches two equally bad results.
HIT_RATE_MIN = 0.8
# Sending everything to one worker would also give a perfect hit rate.
BUSIEST_SHARE_MAX = 0.5

SYSTEM_PROMPT_TOKENS = 2000
SYSTEM_PROMPT = " ".join(random.Random(0).choices(WORDS, k=SYSTEM_PROMPT_TOKENS))
# This prefix ends within the first question, so it identifies a conversation. SMG hashes four characters per token.
TUNED_PREFIX_TOKENS = len(SYSTEM_PROMPT) // 4 + 100
PREFIX_HASH = ["--policy=prefix_hash"]

ONE = "SMG with Covey, 1 instance"
FOUR = "SMG with Covey, 4 instances"
STOCK_FOUR = "stock SMG, 4 instances"
ARMS = {
    ONE: partial(start_embedded, count=1),
    FOUR: partial(start_embedded, count=4),
    "stock SMG, 1 instance": partial(start_stock, count=1),
    STOCK_FOUR: partial(start_stock, count=4),
    "stock SMG, 4 instances, own mesh": partial(start_stock, count=4, own_mesh=True),
    "stock SMG, 4 instances, prefix_hash": partial(start_stock, count=4, policy=PREFIX_HASH),
}
SYSTEM_PROMPT_ARMS = ARMS | {
    "stock SMG, 4 instances, tuned prefix_hash": partial(
        start_stock, count=4, policy=[*PREFIX_HASH, f"--prefix-token-count={TUNED_PREFIX_TOKENS}"]
    ),
}
HEADING = ("routers", "workers", "requests", "failed", "busiest worker", "hit rate of follow-ups")


async def over_http(lab, report):
    """Four instances have the hit rate of one, with HTTP workers."""
    report.row(*HEADING)
    await compare(lab, report, "HTTP", ARMS)


async def over_grpc(lab, report):
    """Four instances have the hit rate of one, with gRPC workers."""
    report.row(*HEADING)
    await compare(lab, report, "gRPC", ARMS)


async def with_system_prompt(lab, report):
    """Four instances have the hit rate of one, if all conversations share a long system prompt."""
    report.row(*HEADING)
    await compare(lab, report, "HTTP", SYSTEM_PROMPT_ARMS, system_prompt=SYSTEM_PROMPT)


async def on_prefill_workers(lab, report):
    """Four instances have the hit rate of one, on the prefill side of disaggregation."""
    report.row(*HEADING)
    arms = {name: ARMS[name] for name in (ONE, FOUR, STOCK_FOUR)}
    for transport in TRANSPORTS:
        await compare(lab, report, transport, arms, role="prefill")


async def compare(lab, report, transport, arms, role=None, system_prompt=""):
    slots = asyncio.Semaphore(CONCURRENT_ARMS)

    async def measure(name):
        async with slots, lab.arm(f"{transport} {name}") as arm:
            progress(f"{transport}, {name}")
            workers = await start_workers(arm, transport, 6, role)
            decoders = await start_workers(arm, transport, 2, "decode") if role else []
            instances = await arms[name](arm, workers + decoders)
            group = conversations(arm, CONVERSATIONS)
            for conversation in group:
                conversation.system_prompt = system_prompt
            return workers, await play(group, instances, turns=5)

    results = await asyncio.gather(*(lab.spawn(measure(name)) for name in arms))
    hit_rates = {}
    for name, (workers, replies) in zip(arms, results):
        label = f"{transport}, {name}"
        busiest = max(len(worker.served) for worker in workers) / len(replies)
        hit_rates[name] = take_hit_rate(workers)
        report.row(name, transport, len(replies), failures(replies), f"{busiest:.0%}", f"{hit_rates[name]:.1%}")
        if failures(replies):
            report.target(False, f"{label}: no request fails")
        # At this light load, the worker that already has a system prompt is usually idle, and so the best choice.
        if name in (ONE, FOUR) and not system_prompt:
            report.target(busiest <= BUSIEST_SHARE_MAX, f"{label}: no worker serves more than {BUSIEST_SHARE_MAX:.0%}")

    required = hit_rates[ONE] - TOLERANCE
    report.target(hit_rates[ONE] >= HIT_RATE_MIN, f"{transport}: one instance reaches {HIT_RATE_MIN:.0%}")
    report.target(hit_rates[FOUR] >= required, f"{transport}: four instances are within 2 points of one")
    report.target(
        hit_rates[STOCK_FOUR] < required, f"{transport}: control: four independent instances fall further behind"
    )
