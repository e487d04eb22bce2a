"""A scripted worker with the chat, Responses and Messages APIs of vLLM. It records the requests that it receives.

Its responses contain its name. Words in a prompt control it: with HOLD, it sends the first token of a stream and waits
until the connection closes. With FAIL, it answers 500.
"""

import asyncio
import json
import uuid
from dataclasses import dataclass

from aiohttp import web

HOLD, FAIL = "hold-this-request", "fail-this-request"
CHAT, RESPONSES, MESSAGES = APIS = ("/v1/chat/completions", "/v1/responses", "/v1/messages")


@dataclass
class Received:
    worker: str
    path: str
    headers: dict
    text: str
    is_cancelled: bool = False


class Worker:
    def __init__(self, name, model, received):
        self.name, self.model, self.received = name, model, received
        self.stored = set()

    async def start(self, host, port):
        app = web.Application(client_max_size=64 << 20)
        app.add_routes([web.post(path, self.generate) for path in APIS])
        app.add_routes([web.get("/health", self.health), web.get("/v1/models", self.models)])
        self.runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
        await self.runner.setup()
        await web.TCPSite(self.runner, host, port).start()

    async def stop(self):
        await self.runner.cleanup()

    async def health(self, _):
        return web.Response()

    async def models(self, _):
        card = {
            "id": self.model,
            "object": "model",
            "created": 0,
            "owned_by": "vllm",
            "root": self.model,
            "max_model_len": 1 << 22,
        }
        return web.json_response({"object": "list", "data": [card]})

    async def generate(self, request):
        text = await request.text()
        body = json.loads(text)
        record = Received(
            self.name, request.path, {name.lower(): value for name, value in request.headers.items()}, text
        )
        self.received.append(record)
        previous = body.get("previous_response_id")
        if body["model"] != self.model or (previous and previous not in self.stored):
            return error(404, "unknown model or response")
        if FAIL in text:
            return error(500, "scripted failure")
        script = {CHAT: chat, RESPONSES: responses, MESSAGES: messages}[request.path]
        # A gateway records no more of a prompt than the worker reports, so the number of tokens must be plausible.
        whole, start, end = script(self.model, f"from-{self.name}", len(text) // 4)
        self.stored.add(whole["id"])
        try:
            return await respond(request, whole, (start, end) if body.get("stream") else None, HOLD in text)
        except asyncio.CancelledError:
            record.is_cancelled = True
            raise


async def respond(request, whole, events, holds):
    if events:
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        await response.write(encode(events[0]))
    if holds:
        await asyncio.Event().wait()
    if not events:
        return web.json_response(whole)
    await response.write(encode(events[1]) + (b"data: [DONE]\n\n" if request.path == CHAT else b""))
    return response


def encode(events):
    name = lambda event: f"event: {event['type']}\n" if "type" in event else ""
    return "".join(f"{name(event)}data: {json.dumps(event)}\n\n" for event in events).encode()


def error(status, message):
    return web.json_response(
        {"error": {"message": message, "type": "error", "param": None, "code": status}}, status=status
    )


# Each of the following returns a non-streaming response, the events up to the first token, and the other events.


def chat(model, text, tokens):
    head = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": 1, "model": model}
    usage = {"prompt_tokens": tokens, "completion_tokens": 1, "total_tokens": tokens + 1}
    message = {"role": "assistant", "content": text}
    chunk = lambda delta, reason: {
        **head,
        "object": "chat.completion.chunk",
        "choices": [{"index": 0, "delta": delta, "finish_reason": reason}],
    }
    whole = {
        **head,
        "object": "chat.completion",
        "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
        "usage": usage,
    }
    return whole, [chunk(message, None)], [chunk({}, "stop"), {**chunk({}, None), "choices": [], "usage": usage}]


def responses(model, text, tokens):
    part = {"type": "output_text", "text": text, "annotations": []}
    item = {
        "id": f"msg_{uuid.uuid4().hex}",
        "type": "message",
        "role": "assistant",
        "status": "completed",
        "content": [part],
    }
    usage = {"input_tokens": tokens, "output_tokens": 1, "total_tokens": tokens + 1}
    whole = {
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
        {"type": "response.created", "response": {**whole, "status": "in_progress", "output": [], "usage": None}},
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": {**item, "status": "in_progress", "content": []},
        },
        {"type": "response.content_part.added", **place, "part": {**part, "text": ""}},
        {"type": "response.output_text.delta", **place, "delta": text, "logprobs": []},
        {"type": "response.output_item.done", "output_index": 0, "item": item},
        {"type": "response.completed", "response": whole},
    ]
    events = [{**event, "sequence_number": number} for number, event in enumerate(events)]
    return whole, events[:4], events[4:]


def messages(model, text, tokens):
    whole = {
        "id": f"msg_{uuid.uuid4().hex}",
        "type": "message",
        "role": "assistant",
        "model": model,
        "stop_reason": "end_turn",
        "content": [{"type": "text", "text": text}],
        "usage": {"input_tokens": tokens, "output_tokens": 1},
    }
    events = [
        {"type": "message_start", "message": {**whole, "content": [], "stop_reason": None}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 1}},
        {"type": "message_stop"},
    ]
    return whole, events[:3], events[3:]
