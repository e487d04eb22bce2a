"""The parts of vLLM's HTTP API that scripted workers share.

Prefer `covey-sim worker`. Script a worker only if the check must inspect its requests or control individual responses.
"""

import json
import uuid
from dataclasses import dataclass

from aiohttp import web

CHAT = "/v1/chat/completions"
DONE_EVENT = b"data: [DONE]\n\n"


@dataclass
class Answer:
    """One answer in its non-streaming and streaming forms."""

    body: dict
    # The stream up to and including the first token.
    first_events: list
    remaining_events: list


async def start_server(host, port, model, context_tokens, routes):
    """Serves /health, /v1/models and the given routes. Call `cleanup` on the result to stop the server."""
    card = {
        "id": model,
        "object": "model",
        "created": 0,
        "owned_by": "vllm",
        "root": model,
        "max_model_len": context_tokens,
    }

    async def health(_):
        return web.Response()

    async def models(_):
        return web.json_response({"object": "list", "data": [card]})

    app = web.Application(client_max_size=64 << 20)
    app.add_routes([web.get("/health", health), web.get("/v1/models", models), *routes])

    # Like an engine, cancel a request when its client disconnects.
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, host, port).start()
    return runner


def chat_answer(model, text, prompt_tokens, cached_tokens=None):
    """Returns a chat completion with one output token."""
    common = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": 1, "model": model}
    message = {"role": "assistant", "content": text}
    usage = {"prompt_tokens": prompt_tokens, "completion_tokens": 1, "total_tokens": prompt_tokens + 1}
    if cached_tokens is not None:
        usage["prompt_tokens_details"] = {"cached_tokens": cached_tokens}

    choice = {"index": 0, "message": message, "finish_reason": "stop"}
    chunk = {**common, "object": "chat.completion.chunk"}
    return Answer(
        body={**common, "object": "chat.completion", "choices": [choice], "usage": usage},
        first_events=[{**chunk, "choices": [{"index": 0, "delta": message, "finish_reason": None}]}],
        remaining_events=[
            {**chunk, "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]},
            {**chunk, "choices": [], "usage": usage},
        ],
    )


async def respond(request, answer, decode):
    """Sends an answer in the requested form. The async function `decode` delays everything after the first token."""
    body = await request.json()
    if not body.get("stream"):
        await decode()
        return web.json_response(answer.body)

    response = await start_stream(request)
    await response.write(encode_events(answer.first_events))
    await decode()

    ending = DONE_EVENT if request.path == CHAT else b""
    await response.write(encode_events(answer.remaining_events) + ending)
    return response


async def start_stream(request):
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    await response.prepare(request)
    return response


def encode_events(events):
    text = ""
    for event in events:
        if "type" in event:
            text += f"event: {event['type']}\n"
        text += f"data: {json.dumps(event)}\n\n"
    return text.encode()


def error_response(status, message):
    error = {"message": message, "type": "error", "param": None, "code": status}
    return web.json_response({"error": error}, status=status)
