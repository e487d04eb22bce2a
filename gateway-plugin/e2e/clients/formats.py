"""Renders a scripted answer as the server-sent events of vLLM, SGLang or llama.cpp.

The event order and the choice between absent, null and empty fields follow these sources:

- vLLM 0.32: `openai/chat_completion`, `openai/responses` and `anthropic` in `vllm/entrypoints`.
- SGLang 0.5.23: `openai` and `anthropic` in `sglang/srt/entrypoints`.
- llama.cpp: `tools/server/server-task.cpp`.

IDs and timestamps are constant, so that results are comparable. Most echoed request parameters are omitted.
"""

import json
from dataclasses import dataclass
from typing import ClassVar

from answers import INPUT_TOKENS, OUTPUT_TOKENS, TOOL_NAME, calls_tools, finish_reason

ENGINES = ("vllm", "sglang", "llama.cpp")
CREATED = 1_750_000_000
TOTAL_TOKENS = INPUT_TOKENS + OUTPUT_TOKENS
LLAMA_CPP_TIMINGS = {"cache_n": 0, "prompt_n": INPUT_TOKENS, "predicted_n": OUTPUT_TOKENS}


@dataclass(frozen=True)
class Event:
    data: bytes
    # Whether the event shows that generation has begun. The first such event is the gateway's commit point.
    has_output: bool = False


def encode(payload, has_output=False):
    text = "data: " + json.dumps(payload, ensure_ascii=False, separators=(",", ":")) + "\n\n"
    if "type" in payload:
        text = f"event: {payload['type']}\n{text}"
    return Event(text.encode(), has_output)


@dataclass
class Format:
    engine: str
    request: dict
    response_id: str
    parts: list


class ChatFormat(Format):
    """The Chat Completions API."""

    def events(self):
        initial_content = None if self.engine == "llama.cpp" else ""
        # Engines send the role together with the first token, so it counts as output.
        yield encode(self.delta_chunk({"role": "assistant", "content": initial_content}), has_output=True)

        deltas = list(self.deltas())
        # vLLM attaches the finish reason to the last delta. The other engines send it separately.
        final_delta = deltas.pop() if self.engine == "vllm" else {}
        for delta in deltas:
            yield encode(self.delta_chunk(delta), has_output=True)

        final_chunk = self.delta_chunk(final_delta, finish_reason("chat", self.parts))
        if self.request.get("stream_options", {}).get("include_usage"):
            yield encode(final_chunk)
            final_chunk = self.chunk(choices=[], usage=self.usage())

        if self.engine == "llama.cpp":
            final_chunk["timings"] = LLAMA_CPP_TIMINGS
        elif self.engine == "vllm":
            final_chunk["system_fingerprint"] = "vllm-scripted"
        yield encode(final_chunk)
        yield Event(b"data: [DONE]\n\n")

    def deltas(self):
        fields = {"text": "content", "reasoning": "reasoning" if self.engine == "vllm" else "reasoning_content"}
        tool_index = 0

        for part in self.parts:
            if part.kind == "tool":
                yield from self.tool_deltas(part, tool_index)
                tool_index += 1
            else:
                yield from ({fields[part.kind]: fragment} for fragment in part.fragments)

    def tool_deltas(self, part, index):
        fragments = list(part.fragments)
        function = {"name": TOOL_NAME}
        if self.engine == "sglang":
            function["arguments"] = ""
        elif self.engine == "llama.cpp":
            function["arguments"] = fragments.pop(0)

        calls = [{"index": index, "id": part.call_id, "type": "function", "function": function}]
        calls += [{"index": index, "function": {"arguments": fragment}} for fragment in fragments]

        for call in calls:
            delta = {"tool_calls": [call]}
            if self.engine == "sglang":
                delta = {"role": None, "content": None, **delta}
                call.setdefault("id", None)
                call.setdefault("type", "function")
                call["function"].setdefault("name", None)
            yield delta

    def delta_chunk(self, delta, reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": reason}
        chunk = self.chunk(choices=[choice])

        if self.engine == "vllm":
            choice["logprobs"] = None
            if "role" in delta:
                chunk.update(prompt_token_ids=None, prompt_text=None)
            else:
                choice["token_ids"] = None
            if reason:
                choice["stop_reason"] = None
        elif self.engine == "sglang":
            choice.update(delta={"reasoning_content": None, **delta}, logprobs=None, matched_stop=None)
            if "tool_calls" in delta:
                chunk["usage"] = None

        return chunk

    def chunk(self, **fields):
        header = {
            "id": self.response_id,
            "object": "chat.completion.chunk",
            "created": CREATED,
            "model": self.request["model"],
        }
        if self.engine == "llama.cpp":
            return {**fields, **header, "system_fingerprint": "b0-scripted"}
        return {**header, **fields}

    def usage(self):
        usage = {"prompt_tokens": INPUT_TOKENS, "total_tokens": TOTAL_TOKENS, "completion_tokens": OUTPUT_TOKENS}
        if self.engine == "sglang":
            usage.update(prompt_tokens_details=None, reasoning_tokens=0)
        elif self.engine == "llama.cpp":
            usage["prompt_tokens_details"] = {"cached_tokens": 0}
        return usage


class MessagesFormat(Format):
    """Anthropic's Messages API."""

    DELTAS: ClassVar = {
        "text": ("text_delta", "text"),
        "reasoning": ("thinking_delta", "thinking"),
        "tool": ("input_json_delta", "partial_json"),
    }

    def events(self):
        yield self.message_start()
        yield from part_events(self)

        delta = {"stop_reason": finish_reason("messages", self.parts)}
        if self.engine != "sglang":
            delta["stop_sequence"] = None

        usage = {"output_tokens": OUTPUT_TOKENS}
        if self.engine == "vllm":
            usage["input_tokens"] = INPUT_TOKENS

        yield encode({"type": "message_delta", "delta": delta, "usage": usage})
        yield encode({"type": "message_stop"})

    def message_start(self):
        message = {
            "id": self.response_id,
            "type": "message",
            "role": "assistant",
            "content": [],
            "model": self.request["model"],
            "usage": {"input_tokens": INPUT_TOKENS, "output_tokens": 0},
        }
        if self.engine != "sglang":
            message.update(stop_reason=None, stop_sequence=None)
        if self.engine == "llama.cpp":
            message["usage"]["cache_read_input_tokens"] = 0
        return encode({"type": "message_start", "message": message})

    def stream_part(self, index, part):
        delta_type, field = self.DELTAS[part.kind]
        if part.kind == "tool":
            block = {"type": "tool_use", "id": part.call_id, "name": TOOL_NAME}
            if self.engine != "llama.cpp":
                block["input"] = {}
        else:
            block = {"type": field, field: ""}

        start = {"type": "content_block_start", "index": index, "content_block": block}
        yield encode(start, has_output=part.kind != "text")

        for fragment in part.fragments:
            delta = {"type": delta_type, field: fragment}
            yield encode({"type": "content_block_delta", "index": index, "delta": delta}, has_output=True)

    def close_part(self, index, part):
        if part.kind == "reasoning" and self.engine != "sglang":
            delta = {"type": "signature_delta", "signature": "5c21" * 8 if self.engine == "vllm" else ""}
            yield encode({"type": "content_block_delta", "index": index, "delta": delta})

        yield encode({"type": "content_block_stop", "index": index})


class ResponsesFormat(Format):
    """The Responses API. llama.cpp omits all indices and sequence numbers, and several event types."""

    CONTENT_TYPES: ClassVar = {"text": "output_text", "reasoning": "reasoning_text", "tool": "function_call_arguments"}
    sequence_number = 0

    def events(self):
        response = {"id": self.response_id, "object": "response", "status": "in_progress"}
        details = {"created_at": CREATED, "model": self.request["model"], "output": [], "usage": None}
        if self.engine != "llama.cpp":
            response.update(details, incomplete_details=None, parallel_tool_calls=True, tool_choice="auto")
            response["tools"] = self.request.get("tools", [])

        yield self.event("created", response=response)
        yield self.event("in_progress", response=response)
        yield from part_events(self)

        output = [self.item(index, part, is_done=True) for index, part in enumerate(self.parts)]
        response.update(details, status="completed", output=output, usage=self.usage())
        timings = {"timings": LLAMA_CPP_TIMINGS} if self.engine == "llama.cpp" else {}
        yield self.event("completed", response=response, **timings)

    def stream_part(self, index, part):
        item = self.item(index, part, is_done=False)
        yield self.event("output_item.added", output_index=index, item=item)

        if self.has_content_part(part):
            yield self.part_event("content_part.added", index, part, part=self.content(part, ""))

        name = self.CONTENT_TYPES[part.kind] + ".delta"
        for fragment in part.fragments:
            yield self.part_event(name, index, part, has_output=True, delta=fragment)

    def close_part(self, index, part):
        name = self.CONTENT_TYPES[part.kind] + ".done"
        if self.has_content_part(part):
            yield self.part_event(name, index, part, text=part.text)
            yield self.part_event("content_part.done", index, part, part=self.content(part, part.text))
        elif self.engine != "llama.cpp":
            yield self.part_event(name, index, part, arguments=part.text, name=TOOL_NAME)

        yield self.event("output_item.done", output_index=index, item=self.item(index, part, is_done=True))

    def has_content_part(self, part):
        if self.engine == "llama.cpp":
            return part.kind == "text"
        return part.kind != "tool"

    def item(self, index, part, is_done):
        item = {"id": f"item_{index}", "status": "completed" if is_done else "in_progress"}
        if part.kind == "tool":
            arguments = part.text if is_done else ""
            return {**item, "type": "function_call", "call_id": part.call_id, "name": TOOL_NAME, "arguments": arguments}

        item["content"] = [self.content(part, part.text)] if is_done else []
        if part.kind == "text":
            item.update(type="message", role="assistant")
            if self.engine == "sglang":
                item["phase"] = "commentary" if calls_tools(self.parts) else "final_answer"
        else:
            item.update(type="reasoning", summary=[], encrypted_content="" if self.engine == "llama.cpp" else None)
            if self.engine == "vllm" and not is_done:
                item["content"] = None
        return item

    def content(self, part, text):
        content = {"type": self.CONTENT_TYPES[part.kind], "text": text}
        if part.kind != "text":
            return content

        if self.engine == "vllm":
            content.update(annotations=[], logprobs=None if text else [])
        elif self.engine == "sglang":
            content.update(annotations=[], logprobs=None)
        elif text:
            content.update(annotations=[], logprobs=[])
        return content

    def usage(self):
        usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS, "total_tokens": TOTAL_TOKENS}
        usage["input_tokens_details"] = {"cached_tokens": 0}
        if self.engine != "llama.cpp":
            usage["output_tokens_details"] = {"reasoning_tokens": 0}
        return usage

    def part_event(self, name, index, part, /, **fields):
        if part.kind != "tool":
            fields["content_index"] = 0
        if name.startswith("output_text"):
            fields["logprobs"] = []
        return self.event(name, item_id=f"item_{index}", output_index=index, **fields)

    def event(self, name, /, has_output=False, **fields):
        event_type = f"response.{name}"
        if self.engine == "llama.cpp":
            for omitted in ("output_index", "content_index", "logprobs"):
                fields.pop(omitted, None)
            return encode({"type": event_type, **fields}, has_output)

        payload = {**fields, "sequence_number": self.sequence_number, "type": event_type}
        self.sequence_number += 1
        return encode(payload, has_output)


def part_events(stream_format):
    """Streams and closes each part. llama.cpp keeps all parts open until generation ends."""
    closes_at_end = stream_format.engine == "llama.cpp"

    for index, part in enumerate(stream_format.parts):
        yield from stream_format.stream_part(index, part)
        if not closes_at_end:
            yield from stream_format.close_part(index, part)

    if closes_at_end:
        for index, part in enumerate(stream_format.parts):
            yield from stream_format.close_part(index, part)


FORMATS = {"/v1/chat/completions": ChatFormat, "/v1/messages": MessagesFormat, "/v1/responses": ResponsesFormat}
