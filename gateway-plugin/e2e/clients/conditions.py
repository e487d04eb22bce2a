"""The timing conditions. An instance scripts the workers for one request, and verifies that its condition occurred."""

import asyncio
import json

from aiohttp import web

from answers import ANSWERS, RESPONSE_ID
from formats import FORMATS
from rig.expectations import CheckFailure, require, wait_until
from rig.mock_worker import start_stream
from servers import WireTap

SHORT_INTERVAL_SECONDS = 0.2

# One process serves hundreds of workers. On a busy machine, frequent health checks would time out and prevent retries.
INFREQUENT_PROBES = 'limits.health_interval = "10m"\nlimits.probe_interval = "10m"\n'
FREQUENT_KEEP_ALIVES = f'limits.keep_alive_interval = "{SHORT_INTERVAL_SECONDS * 1000:.0f}ms"\n'


def first_output_index(events):
    return next(index for index, event in enumerate(events) if event.has_output)


class Condition:
    """A worker that answers at once. Subclasses add delays and failures."""

    gateway_settings = INFREQUENT_PROBES + FREQUENT_KEEP_ALIVES
    # Each worker must receive the request exactly once.
    worker_count = 1
    worker_settings = ""
    # Without a limit, relaying the frequent keep-alives could saturate this process on a slow machine.
    concurrent_cases_max = 40

    def __init__(self, case):
        self.case = case
        self.tap = WireTap()
        self.attempted_workers = []
        self.events = []
        self.problems = []

    async def handle(self, worker_index, request):
        if request.path == "/health":
            return web.Response()
        if request.path == "/v1/models":
            return web.json_response({"object": "list", "data": [{"id": self.case.model, "object": "model"}]})
        if request.path not in FORMATS:
            return web.Response(status=404)
        if self.problems:
            # The case has already failed. This status stops the library's retries.
            return web.Response(status=400)

        self.attempted_workers.append(worker_index)
        self.events = await self.render(request, RESPONSE_ID)
        try:
            return await self.respond(request)
        except CheckFailure as failure:
            self.problems.append(str(failure))
            request.transport.close()
        except ConnectionError:
            # The client has given up. Its driver reports the reason.
            pass
        return web.Response(status=500)

    async def render(self, request, response_id):
        parts = ANSWERS[self.case.content]
        stream_format = FORMATS[request.path](self.case.engine, await request.json(), response_id, parts)
        return list(stream_format.events())

    async def respond(self, request):
        response = await start_stream(request)
        for index in range(len(self.events)):
            await self.write_event(response, index)
        return response

    async def write_event(self, response, index):
        await response.write(self.events[index].data)

    async def run(self, call_library):
        return await call_library()

    def delivered_events(self):
        scripted = {event.data for event in self.events}
        return [event for event in self.tap.events() if event in scripted]

    def keep_alive_count(self):
        # Any event that the gateway adds counts, whatever its form. The libraries decide whether it is harmless.
        return len(self.tap.events()) - len(self.delivered_events())

    async def wait_for_keep_alives(self, count, moment):
        target = self.keep_alive_count() + count
        await wait_until(lambda: self.keep_alive_count() >= target, f"a keep-alive {moment}")

    async def wait_for_delivery(self, count):
        await wait_until(lambda: len(self.delivered_events()) >= count, "the gateway to forward an event")

    async def verify(self):
        require(self.tap.request_count == 1, f"the library sent {self.tap.request_count} requests")

        attempts = sorted(self.attempted_workers)
        require(attempts == list(range(self.worker_count)), f"expected one attempt per worker, but got {attempts}")

        scripted = [event.data for event in self.events]
        require(self.delivered_events() == scripted, "events were lost, changed, repeated or reordered")


class Immediate(Condition):
    """The worker answers without delay."""

    name = "immediate"
    gateway_settings = INFREQUENT_PROBES

    async def verify(self):
        await super().verify()
        require(self.keep_alive_count() == 0, "the gateway added events to a stream without delays")


class Queued(Condition):
    """The request waits in the gateway's queue, because other requests fill the worker's slots."""

    name = "queued"
    worker_settings = "slots = 4\n"
    # The gateway sends a worker 1.5 requests per slot.
    BLOCKER_COUNT = 6

    def __init__(self, case):
        super().__init__(case)
        self.running_blockers = 0
        self.release_blockers = asyncio.Event()

    async def handle(self, worker_index, request):
        if request.path != "/v1/completions":
            return await super().handle(worker_index, request)

        self.running_blockers += 1
        await self.release_blockers.wait()
        return web.json_response({"choices": [{"index": 0, "text": "Done.", "finish_reason": "stop"}]})

    async def send_blocker(self):
        gateway = self.tap.gateway
        body = {"model": self.case.model, "prompt": "Occupy a slot."}
        async with gateway.session.post(gateway.url + "/v1/completions", json=body) as response:
            await response.read()

    async def run(self, call_library):
        blockers = [asyncio.create_task(self.send_blocker()) for _ in range(self.BLOCKER_COUNT)]
        try:
            await wait_until(lambda: self.running_blockers == self.BLOCKER_COUNT, "the worker's slots to fill")

            call = asyncio.create_task(call_library())
            await wait_until(lambda: self.keep_alive_count() >= 2 or call.done(), "a keep-alive in the queue")
            require(not self.attempted_workers, "the request reached the worker without queueing")
        finally:
            self.release_blockers.set()
            await asyncio.gather(*blockers)

        return await call

    async def verify(self):
        await super().verify()
        decisions = await self.tap.gateway.decisions(self.tap.request_id)
        require('"waited_for": "slot"' in json.dumps(decisions), "the gateway reports no wait for a slot")


class SlowFirstToken(Condition):
    """The worker withholds its first token until the client has received two keep-alives."""

    name = "slow"

    async def write_event(self, response, index):
        if index == first_output_index(self.events):
            await self.wait_for_keep_alives(2, "before the first token")
        await super().write_event(response, index)


class PauseBetweenEvents(Condition):
    """After its first token, the worker pauses before every event until the client has received a keep-alive."""

    name = "pause"

    async def write_event(self, response, index):
        if index > first_output_index(self.events):
            await self.wait_for_delivery(index)
            await self.wait_for_keep_alives(1, "in mid-stream")
        await super().write_event(response, index)


class PauseInsideEvent(Condition):
    """The worker pauses inside an event: within a UTF-8 character, and after each line."""

    name = "split"

    async def write_event(self, response, index):
        data = self.events[index].data
        split_index = next(position for position, event in enumerate(self.events) if not event.data.isascii())
        if index != split_index:
            await response.write(data)
            return

        inside_character = next(offset + 1 for offset, byte in enumerate(data) if byte >= 0x80)
        line_ends = [offset + 1 for offset, byte in enumerate(data[:-1]) if byte == ord("\n")]
        await self.wait_for_delivery(index)

        start = 0
        for end in sorted([inside_character, *line_ends]):
            await response.write(data[start:end])
            start = end
            # The gateway must not insert anything here, so there is no event to wait for.
            await asyncio.sleep(5 * SHORT_INTERVAL_SECONDS)

        await response.write(data[start:])


class Retry(Immediate):
    """The first worker answers 503, and the gateway retries on another worker."""

    name = "retry"
    worker_count = 2

    async def respond(self, request):
        if len(self.attempted_workers) == 1:
            return web.json_response({"error": {"message": "The worker is overloaded."}}, status=503)
        return await super().respond(request)


class LateRetry(SlowFirstToken):
    """The first worker opens its stream, and disconnects after the client has received keep-alives."""

    name = "late-retry"
    worker_count = 2
    ABANDONED_ID = "abandoned-response"

    async def respond(self, request):
        if len(self.attempted_workers) > 1:
            return await super().respond(request)

        events = await self.render(request, self.ABANDONED_ID)
        response = await start_stream(request)
        for event in events[: first_output_index(events)]:
            await response.write(event.data)

        await self.wait_for_keep_alives(2, "before the worker fails")
        request.transport.close()
        return response

    async def verify(self):
        await super().verify()
        require(self.ABANDONED_ID.encode() not in self.tap.body, "the client received events from the failed worker")


class DefaultSettings(Condition):
    """The gateway has its default settings, and the first token takes 17 seconds."""

    name = "defaults"
    gateway_settings = ""
    # These streams are idle, so they can all wait at the same time.
    concurrent_cases_max = 1000

    async def write_event(self, response, index):
        if index == 0:
            await asyncio.sleep(17)
            await wait_until(lambda: self.keep_alive_count() > 0, "a keep-alive at the default interval")
        await super().write_event(response, index)


CONDITIONS = (
    Immediate,
    Queued,
    SlowFirstToken,
    PauseBetweenEvents,
    PauseInsideEvent,
    Retry,
    LateRetry,
    DefaultSettings,
)
