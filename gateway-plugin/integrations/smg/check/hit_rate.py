"""Compares the cache hit rate of follow-up turns between one and four SMG instances, as the workers measure it."""

import asyncio
from functools import partial

from clients import conversations, failures, play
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

ONE = "SMG with Covey, 1 instance"
FOUR = "SMG with Covey, 4 instances"
STOCK_FOUR = "stock SMG, 4 instances"
ARMS = {
    ONE: partial(start_embedded, count=1),
    FOUR: partial(start_embedded, count=4),
    "stock SMG, 1 instance": partial(start_stock, count=1),
    STOCK_FOUR: partial(start_stock, count=4),
    "stock SMG, 4 instances, own mesh": partial(start_stock, count=4, own_mesh=True),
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


async def on_prefill_workers(lab, report):
    """Four instances have the hit rate of one, on the prefill side of disaggregation."""
    report.row(*HEADING)
    for transport in TRANSPORTS:
        await compare(lab, report, transport, [ONE, FOUR, STOCK_FOUR], role="prefill")


async def compare(lab, report, transport, names, role=None):
    slots = asyncio.Semaphore(CONCURRENT_ARMS)

    async def measure(name):
        async with slots, lab.arm(f"{transport} {name}") as arm:
            progress(f"{transport}, {name}")
            workers = await start_workers(arm, transport, 6, role)
            decoders = await start_workers(arm, transport, 2, "decode") if role else []
            instances = await ARMS[name](arm, workers + decoders)
            return workers, await play(conversations(arm, CONVERSATIONS), instances, turns=5)

    results = await asyncio.gather(*(lab.spawn(measure(name)) for name in names))
    hit_rates = {}
    for name, (workers, replies) in zip(names, results):
        label = f"{transport}, {name}"
        busiest = max(len(worker.served) for worker in workers) / len(replies)
        hit_rates[name] = take_hit_rate(workers)
        report.row(name, transport, len(replies), failures(replies), f"{busiest:.0%}", f"{hit_rates[name]:.1%}")
        if failures(replies):
            report.target(False, f"{label}: no request fails")
        if name in (ONE, FOUR):
            report.target(busiest <= BUSIEST_SHARE_MAX, f"{label}: no worker serves more than {BUSIEST_SHARE_MAX:.0%}")

    required = hit_rates[ONE] - TOLERANCE
    report.target(hit_rates[ONE] >= HIT_RATE_MIN, f"{transport}: one instance reaches {HIT_RATE_MIN:.0%}")
    report.target(hit_rates[FOUR] >= required, f"{transport}: four instances are within 2 points of one")
    report.target(
        hit_rates[STOCK_FOUR] < required, f"{transport}: control: four independent instances fall further behind"
    )
