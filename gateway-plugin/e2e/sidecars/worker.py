"""A scripted worker with the chat, Responses and Messages APIs of vLLM. It records the requests that it receives.

Each response contains the worker's name. Keywords in the prompt control its behavior: HOLD makes it stall after the
first token until the client disconnects, and FAIL makes it return status 500.
"""

import asyncio
import json
import uuid
from dataclasses import dataclass

from aiohttp import web

from rig.mock_worker import CHAT, Answer, chat_answer, error_response, respond, start_server

HOLD = "hold-this-request"
FAIL = "fail-this-request"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
APIS = (CHAT, RESPONSES, MESSAGES)
CONTEXT_TOKENS = 1 << 22


@dataclass
class Received:
    worker: str
    path: str
    headers: dict
    text: str
    is_cancelled: bool = False


class Worker:
    def __init__(self, name, model, received):
        self.name = name
        self.model = model
        self.received = received
        self.stored = set()

    async def start(self, host, port):
        routes = [web.post(path, self.generate) for path in APIS]
        self.runner = await start_server(host, port, self.model, CONTEXT_TOKENS, routes)

    async def stop(self):
        await self.runner.cleanup()

    async def generate(self, request):
        text = await request.text()
        body = json.loads(text)
        record = Received(
            self.name, request.path, {name.lower(): value for name, value in request.headers.items()}, text
        )
        self.received.append(record)

        previous = body.get("previous_response_id")
        if body["model"] != self.model or (previous and previous not in self.stored):
            return error_response(404, "unknown model or response")
        if FAIL in text:
            return error_response(500, "scripted failure")

        make_answer = {CHAT: chat_answer, RESPONSES: responses_answer, MESSAGES: messages_answer}[request.path]
        # A gateway records no more of a prompt than the worker reports, so the token count must be plausible.
        answer = make_answer(self.model, f"from-{self.name}", len(text) // 4)
        self.stored.add(answer.body["id"])

        async def decode():
            if HOLD in text:
                await asyncio.Event().wait()

        try:
            return await respond(request, answer, decode)
        except asyncio.CancelledError:
            record.is_cancelled = True
            raise


def responses_answer(model, text, tokens):
    part = {"type": "output_text", "text": text, "annotations": []}
    item = {
        "id": f"msg_{uuid.uuid4().hex}",
        "type": "message",
        "role": "assistant",
        "status": "completed",
        "content": [part],
    }
    usage = {"input_tokens": tokens, "output_tokens": 1, "total_tokens": tokens + 1}
    body = {
        "id": f"resp_{uuid.uuid4().hex}",
        "object": "response",
        "created_at": 1,
        "model": model,
        "status": "completed",
        "output": [item],
        "usage": usage,
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
    }

    place = {"item_id": item["id"], "output_index": 0, "content_index": 0}
    events = [
        {"type": "response.created", "response": {**body, "status": "in_progress", "output": [], "usage": None}},
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": {**item, "status": "in_progress", "content": []},
        },
        {"type": "response.content_part.added", **place, "part": {**part, "text": ""}},
        {"type": "response.output_text.delta", **place, "delta": text, "logprobs": []},
        {"type": "response.output_item.done", "output_index": 0, "item": item},
        {"type": "response.completed", "response": body},
    ]
    events = [{**event, "sequence_number": number} for number, event in enumerate(events)]
    return Answer(body, events[:4], events[4:])


def messages_answer(model, text, tokens):
    body = {
        "id": f"msg_{uuid.uuid4().hex}",
        "type": "message",
        "role": "assistant",
        "model": model,
        "stop_reason": "end_turn",
        "content": [{"type": "text", "text": text}],
        "usage": {"input_tokens": tokens, "output_tokens": 1},
    }
    events = [
        {"type": "message_start", "message": {**body, "content": [], "stop_reason": None}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 1}},
        {"type": "message_stop"},
    ]
    return Answer(body, events[:3], events[3:])
