"""Conversations without session IDs. Each turn goes to a random router."""

import asyncio
import json
import math
import random
import statistics
import time
from dataclasses import dataclass

import aiohttp

from model import MODEL, WORDS

CHAT = "/v1/chat/completions"
REQUESTS_PER_S = 15
PAUSE_S = 0.3


@dataclass
class Reply:
    status: int = 0
    is_complete: bool = False
    text: str = ""
    prompt_tokens: int = 0
    cached_tokens: int = 0
    latency_s: float = 0

    def read(self, event):
        """Reads a whole response, or one event of a stream."""
        for choice in event.get("choices", []):
            message = choice.get("message") or choice.get("delta") or {}
            self.text += message.get("content") or ""
            self.is_complete |= choice.get("finish_reason") in ("stop", "length")
        if usage := event.get("usage"):
            self.prompt_tokens = usage["prompt_tokens"]
            self.cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)


async def send(lab, url, body, headers, timeout_s):
    reply = Reply()
    started = time.monotonic()
    try:
        async with lab.http.post(
            url + CHAT, json=body, headers=headers, timeout=aiohttp.ClientTimeout(timeout_s)
        ) as response:
            text = await response.text()
            reply.status = response.status
    except (aiohttp.ClientError, TimeoutError) as error:
        text = repr(error)
    reply.latency_s = time.monotonic() - started

    if reply.status == 200 and body["stream"]:
        for line in text.splitlines():
            if line.startswith("data: {"):
                reply.read(json.loads(line.removeprefix("data: ")))
    elif reply.status == 200:
        reply.read(json.loads(text))

    if not reply.is_complete:
        with (lab.directory / "failed-requests.log").open("a") as log:
            print(url, reply.status, text, file=log)
    return reply


class Conversation:
    """The seed determines the prompts and the sequence of routers, so all arms of a comparison get the same requests."""

    def __init__(self, lab, seed, first_tokens=600, follow_up_tokens=150, headers=None, timeout_s=30, **fields):
        self.lab = lab
        self.random = random.Random(seed)
        self.first_tokens = first_tokens
        self.follow_up_tokens = follow_up_tokens
        self.headers = headers
        self.timeout_s = timeout_s
        self.fields = fields
        self.system_prompt = ""
        self.messages = []

    async def turn(self, routers):
        tokens = self.follow_up_tokens if self.messages else self.first_tokens
        question = {"role": "user", "content": " ".join(self.random.choices(WORDS, k=tokens))}
        system = [{"role": "system", "content": self.system_prompt}] if self.system_prompt else []
        body = {
            "model": MODEL,
            "messages": [*system, *self.messages, question],
            "max_tokens": 16,
            "stream": self.random.random() < 0.5,
            **self.fields,
        }
        if body["stream"]:
            body["stream_options"] = {"include_usage": True}

        (router,) = self.random.choices(routers)
        reply = await send(self.lab, router.url, body, self.headers, self.timeout_s)
        if reply.is_complete:
            self.messages += [question, {"role": "assistant", "content": reply.text}]
        return reply


def conversations(lab, count, seed="", **options):
    return [Conversation(lab, f"{seed}{number}", **options) for number in range(count)]


async def play(group, routers, turns=1, requests_per_s=REQUESTS_PER_S):
    """Plays the next turns of all conversations, and returns the replies. The pauses follow from the request rate."""
    replies = []

    async def converse(number, conversation):
        await asyncio.sleep(number / requests_per_s)
        for turn in range(turns):
            if turn:
                await asyncio.sleep(len(group) / requests_per_s)
            replies.append(await conversation.turn(routers))

    await asyncio.gather(*(converse(number, conversation) for number, conversation in enumerate(group)))
    return replies


def failures(replies):
    return sum(not reply.is_complete for reply in replies)


def median_latency(replies):
    return statistics.median(reply.latency_s for reply in replies) if replies else math.inf
