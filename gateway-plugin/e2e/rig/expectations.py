"""Fails a check if a condition does not hold, either immediately or within a timeout."""

import asyncio
import inspect
import time

POLL_INTERVAL_S = 0.1


class CheckFailure(Exception):
    """An expectation was not met. The message explains the problem, so it is printed without a traceback."""


def require(is_met, problem):
    if not is_met:
        raise CheckFailure(problem)


async def eventually(condition, timeout_s):
    """Polls a plain or async function, and returns whether its result became true in time."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        is_met = condition()
        if inspect.isawaitable(is_met):
            is_met = await is_met
        if is_met:
            return True

        await asyncio.sleep(POLL_INTERVAL_S)
    return False


async def wait_until(condition, description, timeout_s=30):
    """Like `eventually`, but fails the check after the timeout. The description completes "waiting for"."""
    require(await eventually(condition, timeout_s), f"timed out after {timeout_s:g} s waiting for {description}")
