"""The scripted answers, independent of any API or engine."""

import json
from dataclasses import dataclass

RESPONSE_ID = "scripted-response"
INPUT_TOKENS = 21
OUTPUT_TOKENS = 13
TOOL_NAME = "get_weather"


@dataclass(frozen=True)
class Part:
    """A piece of text, a piece of reasoning, or a tool call. Each fragment is streamed as one event."""

    kind: str
    fragments: tuple[str, ...]
    call_id: str | None = None

    @property
    def text(self):
        return "".join(self.fragments)


# Each answer has a multi-byte character after its first fragment, so that a pause can split that character.
ANSWERS = {
    "text": [Part("text", ("It is", " 18 °C in Zürich.", "\n\n: keep-alive\n\n", "That line is content."))],
    "tools": [
        Part("tool", ('{"city": ', '"Zürich', '"}'), "call_first"),
        Part("tool", ('{"city": "東', '京"}'), "call_second"),
    ],
    "reasoning": [
        Part("reasoning", ("The user", " means Zürich.")),
        Part("text", ("It is", " sunny.")),
    ],
}


def calls_tools(parts):
    return any(part.kind == "tool" for part in parts)


def finish_reason(api, parts):
    if api == "chat":
        return "tool_calls" if calls_tools(parts) else "stop"
    if api == "messages":
        return "tool_use" if calls_tools(parts) else "end_turn"
    return "completed"


def expected_summary(api, parts):
    """Returns the summary that a driver reports if its library has assembled the answer correctly."""
    return {
        "role": "assistant",
        "id": RESPONSE_ID,
        "text": "".join(part.text for part in parts if part.kind == "text"),
        "reasoning": "".join(part.text for part in parts if part.kind == "reasoning"),
        "tool_calls": [[part.call_id, TOOL_NAME, json.loads(part.text)] for part in parts if part.kind == "tool"],
        "finish_reason": finish_reason(api, parts),
        "usage": [INPUT_TOKENS, OUTPUT_TOKENS],
    }
