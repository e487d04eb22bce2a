"""Checks how two proxy instances with sidecars handle requests, using scripted workers."""

import asyncio
import json
import uuid

import aiohttp

from fleet import HOSTS, MODEL, OTHER_MODEL, Fleet, get
from rig.expectations import CheckFailure, require, wait_until
from rig.mock_worker import CHAT
from rig.processes import output_of
from worker import APIS, FAIL, HOLD, MESSAGES, RESPONSES, Worker

MODELS = {"w0": MODEL, "w1": MODEL, "w2": MODEL, "w3": OTHER_MODEL}
# With three workers, random choices pass a check of this many requests with a probability below 0.1 %.
REPEATS = 8
# Enough failures to open SMG's circuit breaker, whose threshold is 10.
FAILURES = 12
TIMEOUT_S = 60


def prompt(words=100):
    return " ".join(uuid.uuid4().hex for _ in range(words))


def body(api, turns, model=MODEL, **fields):
    messages = [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(turns)]
    limit = {"max_tokens": 16} if api == MESSAGES else {}
    return {"model": model, "input" if api == RESPONSES else "messages": messages, **limit, **fields}


class Protocol:
    def __init__(self, proxy, fleet, urls, received):
        self.proxy = proxy
        self.fleet = fleet
        self.urls = urls
        self.received = received

    def post(self, instance, api, request, headers=None):
        headers = {"authorization": f"Bearer {self.fleet.key}", **(headers or {})}
        return aiohttp.request(
            "POST", self.urls[instance] + api, json=request, headers=headers, timeout=aiohttp.ClientTimeout(TIMEOUT_S)
        )

    async def send(self, *request):
        async with self.post(*request) as response:
            return response.status, await response.text()

    async def served(self, instance, api, request, headers=None):
        """Sends a request that must succeed. Returns the worker's record of it, and the response body."""
        before = len(self.received)
        status, text = await self.send(instance, api, request, headers)
        require(status == 200, f"{api}: status {status}: {text[:300]}")

        records = self.received[before:]
        require(
            [record.path for record in records] == [api],
            f"{api}: the workers received {[record.path for record in records]}",
        )
        require(f"from-{records[0].worker}" in text, f"{api}: the response lacks the worker's text: {text[:300]}")
        return records[0], text

    async def worker(self, *request):
        return (await self.served(*request))[0].worker

    async def reaches(self, expected, instance, api, request, headers=None):
        request_id = prompt(1)
        worker = await self.worker(instance, api, request, {"x-request-id": request_id, **(headers or {})})
        if worker != expected:
            reason = await output_of("covey", "explain", request_id, "--admin", f"127.0.0.{HOSTS[instance]}:9080")
            raise CheckFailure(f"{api}: a request reached {worker} instead of {expected}\n{reason}")

    async def apis_and_models(self):
        ends = {CHAT: "[DONE]", RESPONSES: "response.completed", MESSAGES: "message_stop"}
        for api in APIS:
            for model in (MODEL, OTHER_MODEL):
                for stream in (False, True):
                    record, text = await self.served(stream, api, body(api, [prompt()], model, stream=stream))
                    require(MODELS[record.worker] == model, f"{api}: {model} was served by {record.worker}")
                    require(
                        ends[api] in text if stream else "usage" in json.loads(text),
                        f"{api}: an incomplete response: {text[-300:]}",
                    )

    async def list_of_models(self):
        status, text = await get(self.urls[0] + "/v1/models", self.fleet.key)
        require(
            status == 200 and sorted(card["id"] for card in json.loads(text)["data"]) == [MODEL, OTHER_MODEL],
            f"status {status}: {text[:300]}",
        )

    async def begin(self, instance, api):
        """Starts conversations. Returns their first prompts and workers."""
        prompts = [prompt() for _ in range(REPEATS)]
        begun = [(text, await self.worker(instance, api, body(api, [text]))) for text in prompts]
        require(len({worker for _, worker in begun}) > 1, f"{api}: all conversations began at one worker")
        await self.fleet.converged()
        return begun

    async def follow(self, instance, api, begun):
        # Reverse the order, so that round robin cannot pass by accident.
        for text, first in reversed(begun):
            await self.reaches(first, instance, api, body(api, [text, f"from-{first}", "Go on."], stream=True))

    async def follow_ups_at_the_other_instance(self):
        for api in APIS:
            await self.follow(1, api, await self.begin(0, api))

    async def stored_responses_at_the_other_instance(self):
        firsts = [await self.served(0, RESPONSES, body(RESPONSES, [prompt()])) for _ in range(REPEATS)]
        await self.fleet.converged()
        for first, text in firsts:
            await self.reaches(
                first.worker, 1, RESPONSES, body(RESPONSES, ["Go on."], previous_response_id=json.loads(text)["id"])
            )

    async def sessions(self):
        """Must run before the other instance reports load, because sessions only break ties between workers."""
        for name in (*self.proxy.session_headers, "prompt_cache_key"):
            session = prompt(1)
            fields, headers = ({name: session}, {}) if name == "prompt_cache_key" else ({}, {name: session})
            first = await self.worker(0, CHAT, body(CHAT, [prompt(1)], **fields), headers)
            for _ in range(REPEATS):
                await self.reaches(first, 0, CHAT, body(CHAT, [prompt(1)], **fields), headers)

    async def keys(self):
        before = len(self.received)
        status, _ = await self.send(0, CHAT, body(CHAT, ["Hello"]), {"authorization": "Bearer sk-wrong"})
        require(status >= 400 and len(self.received) == before, f"a wrong key got status {status}")
        for api in APIS:
            record, _ = await self.served(0, api, body(api, ["Hello"]))
            require(
                record.headers.get("authorization") == f"Bearer {self.fleet.worker_key}",
                f"{api}: the worker did not get its key",
            )
            require(self.fleet.key not in str(record.headers) + record.text, f"{api}: the worker got the client's key")

    async def large_prompt(self):
        text = prompt(64_000)
        record, _ = await self.served(0, CHAT, body(CHAT, [text]))
        require(text in record.text, "the prompt has changed")

    async def first_tokens_and_disconnects(self):
        for api in APIS:
            for stream in (True, False):
                await self.disconnect(api, stream)

    async def disconnect(self, api, stream):
        before = len(self.received)
        first_token = asyncio.Event()

        async def read():
            async with self.post(0, api, body(api, [HOLD], stream=stream)) as response:
                async for line in response.content:
                    if b"from-w" in line:
                        first_token.set()

        def has_started():
            return first_token.is_set() if stream else len(self.received) > before

        def is_cancelled():
            return self.received[before].is_cancelled

        client = asyncio.create_task(read())
        try:
            await wait_until(has_started, f"the response to start ({api}, stream={stream})", TIMEOUT_S / 2)
        finally:
            client.cancel()
        await wait_until(is_cancelled, f"the cancellation to reach the worker ({api}, stream={stream})", TIMEOUT_S / 2)

    async def failing_model(self):
        before = len(self.received)
        statuses = [(await self.send(0, CHAT, body(CHAT, [FAIL], OTHER_MODEL)))[0] for _ in range(FAILURES)]
        count = len(self.received) - before
        require(
            statuses == [500] * FAILURES and count == FAILURES,
            f"the worker received {count} of {FAILURES} requests; statuses: {statuses}",
        )
        await self.served(0, CHAT, body(CHAT, [prompt()]))

    async def restart_of_a_sidecar(self):
        begun = await self.begin(0, CHAT)
        ready_url = self.urls[0] + self.proxy.ready_path

        async def is_not_ready():
            return (await get(ready_url))[0] >= 500

        self.fleet.sidecars[1].kill()
        try:
            status, _ = await self.send(0, CHAT, body(CHAT, ["Hello"]))
            require(status >= 500, f"status {status} without a sidecar")
            await self.served(1, CHAT, body(CHAT, ["Hello"]))
            if self.proxy.follows_sidecar:
                await wait_until(is_not_ready, "the proxy to report that it is not ready", TIMEOUT_S)
        finally:
            self.fleet.sidecars[1].start()
        await self.fleet.converged()
        await self.fleet.serving(self.proxy, self.urls[0])
        await self.follow(0, CHAT, begun)


CHECKS = (
    Protocol.sessions,
    Protocol.apis_and_models,
    Protocol.list_of_models,
    Protocol.follow_ups_at_the_other_instance,
    Protocol.stored_responses_at_the_other_instance,
    Protocol.keys,
    Protocol.large_prompt,
    Protocol.first_tokens_and_disconnects,
    Protocol.restart_of_a_sidecar,
    Protocol.failing_model,
)


async def check(proxy, directory):
    """Runs all checks for a proxy. Returns the problems."""
    received = []
    problems = []
    workers = {
        f"10.0.0.{10 + number}": Worker(name, model, received) for number, (name, model) in enumerate(MODELS.items())
    }
    for address, worker in workers.items():
        await worker.start(address, 8000)
    try:
        with Fleet(directory, [f"http://{address}:8000" for address in workers]) as fleet:
            protocol = Protocol(proxy, fleet, await fleet.start_with_sidecars(proxy), received)
            for step in CHECKS:
                title = f"{proxy.name}: {step.__name__.replace('_', ' ')}"
                try:
                    await step(protocol)
                    print(f"ok      {title}")
                except (CheckFailure, aiohttp.ClientError, TimeoutError) as error:
                    print(f"FAILED  {title}")
                    problems.append(f"{title}: {str(error) or 'timeout'}")
    finally:
        for worker in workers.values():
            await worker.stop()
    return problems
