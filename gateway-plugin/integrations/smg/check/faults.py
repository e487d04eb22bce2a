"""Restarts, partitions, and requests that do not end normally."""

import asyncio
from functools import partial

from clients import Conversation, conversations, failures, play
from hit_rate import TOLERANCE
from network import Network
from report import progress
from routers import replicas_agree, start_embedded
from workers import TRANSPORTS, start_workers, take_hit_rate

# With perfect routing, a second turn finds 592 of its 754 tokens cached.
SECOND_TURN_HIT_RATE = 0.785
# Time in which a false placement would reach all replicas.
PROPAGATION_S = 1
FOREVER_S = 3600


async def check_second_turns(report, label, group, instances, workers):
    take_hit_rate(workers)
    replies = await play(group, instances)
    hit_rate = take_hit_rate(workers)
    report.row(label, len(replies), failures(replies), f"{hit_rate:.1%}")
    report.target(
        not failures(replies) and hit_rate >= SECOND_TURN_HIT_RATE - TOLERANCE,
        f"{label}: no request fails, and the hit rate is within 2 points of perfect routing",
    )


async def restart(lab, report):
    """A restarted instance has the full hit rate from its first requests."""
    report.row("second turns", "requests", "failed", "hit rate")
    for transport in TRANSPORTS:
        progress(transport)
        async with lab.arm(transport) as arm:
            workers = await start_workers(arm, transport, 6)
            victim, *others = await start_embedded(arm, workers, 3)
            group = conversations(arm, 24)
            await play(group[::2], [victim, *others])

            victim.process.kill()
            await play(group[1::2], others)

            victim.start(lab.programs.smg)
            await victim.until_ready()
            await check_second_turns(report, f"{transport}, restarted instance", group, [victim], workers)


async def partition(lab, report):
    """A partition fails no request, and the mesh heals afterwards."""
    network = Network(lab)
    workers = await start_workers(lab, "HTTP", 6)
    instances = await start_embedded(lab, workers, 4, network=network)
    left, right = instances[:2], instances[2:]

    progress("splitting the mesh under load")
    asyncio.get_running_loop().call_later(1, network.split_off, left)
    replies = await play(conversations(lab, 36), instances, turns=5)
    only_left = conversations(lab, 24, seed="left")
    replies += await play(only_left, left)
    report.row("phase", "requests", "failed", "hit rate")
    report.row("partitioned", len(replies), failures(replies), f"{take_hit_rate(workers):.1%}")
    report.target(not failures(replies), "no request fails during the partition")

    await asyncio.sleep(PROPAGATION_S)
    report.target(await placed_blocks(left[0]) != await placed_blocks(right[0]), "control: the two sides have diverged")

    progress("healing the mesh")
    network.heal()
    await lab.until("the replicas agree again", lambda: replicas_agree(instances))
    await check_second_turns(report, "healed, on the other side", only_left, right, workers)


async def placed_blocks(instance):
    """Returns the number of blocks that a replica records for each worker."""
    state = await instance.admin("/mesh/state")
    return {worker["name"]: sum(holder["blocks"] for holder in worker["holders"]) for worker in state["workers"]}


async def placements(lab, report):
    """A rejected or retried request leaves no false placement."""
    report.row("request", "status", "attempts", "workers with the prompt", "workers with a placement")
    for transport in TRANSPORTS:
        progress(transport)
        async with lab.arm(transport) as arm:
            workers = await start_workers(arm, transport, 6)
            instances = await start_embedded(arm, workers, 2)
            for status, is_served in ((400, False), (503, True), (503, False)):
                for stream in (False, True):
                    label = f"{transport}, {status} from {'one worker' if is_served else 'all workers'}{', stream' if stream else ''}"
                    attempts = script_rejection(workers, status, only_first=is_served)
                    reply, actual, recorded = await trace_placement(
                        Conversation(arm, label, stream=stream), instances, workers
                    )

                    report.row(label, reply.status, len(attempts), len(actual), len(set.union(*recorded)))
                    report.target(
                        all(placed == actual for placed in recorded), f"{label}: all replicas match the workers"
                    )
                    if not attempts or reply.is_complete != is_served:
                        report.target(
                            False,
                            f"{label}: the request {'succeeds on another worker' if is_served else 'fails at a worker'}",
                        )
            report.target(await arm.eventually(partial(are_idle, instances)), f"{transport}: no load remains")


def script_rejection(workers, status, only_first):
    """Makes all workers reject requests, or only the first one that is tried. Returns a growing list of the attempts."""
    attempts = []

    def rejection(worker):
        attempts.append(worker)
        return status if worker is attempts[0] or not only_first else None

    for worker in workers:
        worker.rejection = rejection
    return attempts


async def trace_placement(conversation, instances, workers):
    """Plays a turn. Returns the reply, the workers that cached it, and the workers that gained blocks in each replica."""
    for worker in workers:
        worker.served.clear()
    earlier = [await placed_blocks(instance) for instance in instances]
    reply = await conversation.turn(instances)
    await asyncio.sleep(PROPAGATION_S)

    recorded = []
    for instance, before in zip(instances, earlier):
        after = await placed_blocks(instance)
        recorded.append({url for url, blocks in after.items() if blocks > before.get(url, 0)})
    return reply, {worker.url for worker in workers if worker.served}, recorded


async def are_idle(instances):
    for instance in instances:
        status = await instance.admin("/mesh")
        if status["in_flight"] or any(worker["requests"] or worker["queued_tokens"] for worker in status["workers"]):
            return False
    return True


async def cancel(lab, report):
    """Cancelled requests leak no load."""
    report.row("cancelled requests", "counted while running", "released")
    for transport in TRANSPORTS:
        progress(transport)
        async with lab.arm(transport) as arm:
            workers = await start_workers(arm, transport, 3)
            instances = await start_embedded(arm, workers, 2)
            for phase, prefill_s, stream in (
                ("while streaming", 0, True),
                ("before the first token", FOREVER_S, True),
                ("not streaming", 0, False),
            ):
                for worker in workers:
                    worker.prefill_s = prefill_s
                    worker.decode_s = FOREVER_S
                is_counted, is_released = await abandon(
                    arm, conversations(arm, 6, seed=phase, stream=stream), instances, workers
                )
                report.row(f"{transport}, {phase}", is_counted, is_released)
                report.target(
                    is_counted and is_released, f"{transport}, {phase}: the load is counted, and then released"
                )


async def abandon(lab, group, instances, workers):
    """Starts requests and disconnects. Returns whether Covey counted their load, and whether it released the load."""
    expected = sum(worker.running for worker in workers) + len(group)

    async def have_arrived():
        return sum(worker.running for worker in workers) >= expected

    requests = lab.spawn(play(group, instances))
    await lab.until("the workers have all requests", have_arrived, 15)
    # A lease that ends with the response headers would be gone after this pause.
    await asyncio.sleep(0.5)
    statuses = [await instance.admin("/mesh") for instance in instances]
    counted = sum(worker["requests"] for status in statuses for worker in status["workers"])

    requests.cancel()
    is_released = await lab.eventually(lambda: are_idle(instances))
    # The workers notice the disconnects slightly later.
    await asyncio.sleep(0.3)
    return counted >= len(group), is_released
