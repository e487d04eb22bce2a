"""Runs requests with one Python library, using its default settings. `libraries.py` describes the protocol.

Libraries are imported on first use, so that each process loads only its own.
"""

import asyncio
import functools
import json
import sys
import traceback
import uuid
from types import SimpleNamespace

API_KEY = "unused"


def chat_arguments(request):
    tools = [{"type": "function", "function": {**request.tool, "strict": True}}]
    return {"model": request.model, "messages": request.messages, "tools": tools}


def chat_reasoning(message):
    return getattr(message, "reasoning", None) or getattr(message, "reasoning_content", None) or ""


async def openai_chat(client, request):
    options = {"include_usage": True}
    async with client.chat.completions.stream(**chat_arguments(request), stream_options=options) as stream:
        completion = await stream.get_final_completion()

    message = completion.choices[0].message
    calls = message.tool_calls or []
    return completion.to_dict(warnings=False), {
        "role": message.role,
        "id": completion.id,
        "text": message.content or "",
        "reasoning": chat_reasoning(message),
        "tool_calls": [[call.id, call.function.name, call.function.parsed_arguments] for call in calls],
        "finish_reason": completion.choices[0].finish_reason,
        "usage": completion.usage and [completion.usage.prompt_tokens, completion.usage.completion_tokens],
    }


async def openai_chat_loop(client, request):
    """Reads the stream as many applications do: it trusts the first chunk, and assumes that `choices[0]` exists."""
    summary = {"text": "", "reasoning": "", "usage": None}
    chunks = []
    calls = {}

    async for chunk in await client.chat.completions.create(**chat_arguments(request), stream=True):
        chunks.append(chunk.to_dict())
        choice = chunk.choices[0]

        summary.setdefault("id", chunk.id)
        summary.setdefault("role", choice.delta.role)
        summary["text"] += choice.delta.content or ""
        summary["reasoning"] += chat_reasoning(choice.delta)
        summary["finish_reason"] = choice.finish_reason

        for delta in choice.delta.tool_calls or []:
            call = calls.setdefault(delta.index, {"id": delta.id, "name": delta.function.name, "arguments": ""})
            call["arguments"] += delta.function.arguments or ""

    summary["tool_calls"] = [[call["id"], call["name"], json.loads(call["arguments"])] for call in calls.values()]
    return chunks, summary


async def openai_responses(client, request):
    tools = [{"type": "function", **request.tool}]
    async with client.responses.stream(model=request.model, input=request.messages, tools=tools) as stream:
        response = await stream.get_final_response()

    calls = [item for item in response.output if item.type == "function_call"]
    reasoning = [item for item in response.output if item.type == "reasoning"]
    return response.to_dict(warnings=False), {
        # Only message items have a role in this API.
        "role": next((item.role for item in response.output if item.type == "message"), "assistant"),
        "id": response.id,
        "text": response.output_text,
        "reasoning": "".join(part.text for item in reasoning for part in item.content),
        "tool_calls": [[call.call_id, call.name, json.loads(call.arguments)] for call in calls],
        "finish_reason": response.status,
        "usage": [response.usage.input_tokens, response.usage.output_tokens],
    }


@functools.cache
def openai_client():
    from openai import AsyncOpenAI

    return AsyncOpenAI(api_key=API_KEY)


async def call_openai(request):
    modes = {"chat": openai_chat, "chat-loop": openai_chat_loop, "responses": openai_responses}
    client = openai_client().with_options(base_url=request.url + "/v1")
    return await modes[request.mode](client, request)


@functools.cache
def anthropic_client():
    from anthropic import AsyncAnthropic

    return AsyncAnthropic(api_key=API_KEY)


async def call_anthropic(request):
    api = anthropic_client().with_options(base_url=request.url).messages
    tools = [{"name": request.tool["name"], "input_schema": request.tool["parameters"]}]
    async with api.stream(model=request.model, messages=request.messages, tools=tools, max_tokens=100) as stream:
        message = await stream.get_final_message()

    return message.to_dict(warnings=False), {
        "role": message.role,
        "id": message.id,
        "text": "".join(block.text for block in message.content if block.type == "text"),
        "reasoning": "".join(block.thinking for block in message.content if block.type == "thinking"),
        "tool_calls": [[block.id, block.name, block.input] for block in message.content if block.type == "tool_use"],
        "finish_reason": message.stop_reason,
        "usage": [message.usage.input_tokens, message.usage.output_tokens],
    }


def langchain_model(request):
    from langchain_anthropic import ChatAnthropic
    from langchain_openai import ChatOpenAI

    if request.mode == "messages":
        return ChatAnthropic(model=request.model, api_key=API_KEY, base_url=request.url)

    options = {"use_responses_api": True} if request.mode == "responses" else {}
    return ChatOpenAI(model=request.model, api_key=API_KEY, base_url=request.url + "/v1", **options)


async def call_langchain(request):
    model = langchain_model(request).bind_tools([{"type": "function", "function": request.tool}])

    # LangChain derives some message IDs from the run ID, which is random by default.
    message = None
    async for chunk in model.astream(request.messages, config={"run_id": uuid.UUID(int=1)}):
        message = chunk if message is None else message + chunk

    metadata = message.response_metadata
    usage = message.usage_metadata
    return message.model_dump(mode="json"), {
        "role": "assistant" if message.type == "AIMessageChunk" else message.type,
        "id": message.id,
        "text": message.text,
        "reasoning": "".join(block.get("reasoning", "") for block in message.content_blocks),
        "tool_calls": [[call["id"], call["name"], call["args"]] for call in message.tool_calls],
        "finish_reason": metadata.get("finish_reason") or metadata.get("stop_reason") or metadata.get("status"),
        "usage": usage and [usage["input_tokens"], usage["output_tokens"]],
    }


async def answer(call, request):
    try:
        message, summary = await call(request)
        reply = {"summary": summary, "message": message}
    except Exception as error:  # noqa: BLE001 - Any library error is a result to report.
        traceback.print_exc()
        reply = {"error": repr(error)}

    print(json.dumps({"id": request.id, **reply}), flush=True)


async def main():
    call = {"openai": call_openai, "anthropic": call_anthropic, "langchain": call_langchain}[sys.argv[1]]
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(answer(call, SimpleNamespace(**json.loads(line))))


if __name__ == "__main__":
    asyncio.run(main())
