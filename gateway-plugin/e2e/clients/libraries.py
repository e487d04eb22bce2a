"""The libraries under test, their known limitations, and the processes that run them.

A driver (`driver.py` or `driver.cjs`) reads one JSON request per line, and runs the requests concurrently. Each reply
has either an `error`, or the complete `message` that the library assembled and a library-independent `summary` of it.
"""

import asyncio
import contextlib
import itertools
import json
import os
import sys
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from answers import TOOL_NAME
from rig.expectations import CheckFailure

HERE = Path(__file__).resolve().parent
CALL_SECONDS_MAX = 180

# The modes in which each library is used. A mode's name starts with its API.
LIBRARIES = {
    "openai-py": ("chat", "chat-loop", "responses"),
    "openai-js": ("chat", "chat-loop", "responses"),
    "anthropic-py": ("messages",),
    "anthropic-js": ("messages",),
    "langchain-py": ("chat", "responses", "messages"),
    "langchain-js": ("chat", "responses", "messages"),
    "vercel-js": ("chat", "chat-compatible", "responses", "messages"),
}

TOOL = {
    "name": TOOL_NAME,
    "description": "Returns the weather in a city.",
    "parameters": {
        "type": "object",
        "properties": {"city": {"type": "string"}},
        "required": ["city"],
        "additionalProperties": False,
    },
}


@dataclass(frozen=True)
class Case:
    library: str
    mode: str
    engine: str
    content: str

    def __str__(self):
        return f"{self.client}/{self.engine}/{self.content}"

    @property
    def client(self):
        return f"{self.library}/{self.mode}"

    @property
    def api(self):
        return self.mode.split("-")[0]

    @property
    def model(self):
        """Each case has its own model, so that cases share no workers, queues or retry budgets."""
        return f"{self.mode}-{self.engine}-{self.content}"


@dataclass(frozen=True)
class Limitation:
    """A way in which a library deviates from the script even without Covey. The check fails if it no longer applies."""

    # A glob pattern for LIBRARY/MODE/ENGINE/CONTENT.
    pattern: str
    # The summary field that deviates, or "error" if the library rejects the stream.
    field: str
    reason: str

    def applies_to(self, case):
        return fnmatch(str(case), self.pattern)


LIMITATIONS = (
    Limitation(
        "openai-py/responses/llama.cpp/*", "error", "The stream helper needs output_index, which llama.cpp omits."
    ),
    Limitation(
        "openai-js/responses/llama.cpp/*", "error", "The stream helper needs an output list in response.created."
    ),
    Limitation("vercel-js/responses/llama.cpp/*", "error", "llama.cpp's response.created fails schema validation."),
    Limitation("langchain-*/responses/llama.cpp/tools", "tool_calls", "Without output_index, tool arguments are lost."),
    Limitation(
        "langchain-py/responses/llama.cpp/reasoning", "text", "Without output_index, text after reasoning is lost."
    ),
    Limitation("openai-js/chat/*/reasoning", "reasoning", "The stream helper keeps only the last reasoning delta."),
    Limitation("langchain-py/chat/*/reasoning", "reasoning", "ChatOpenAI ignores non-standard delta fields."),
    Limitation("langchain-js/chat/vllm/reasoning", "reasoning", "ChatOpenAI reads only reasoning_content."),
    Limitation("langchain-*/responses/*/reasoning", "reasoning", "LangChain streams only reasoning summaries."),
    Limitation("vercel-js/chat/*/reasoning", "reasoning", "The OpenAI provider ignores non-standard delta fields."),
    Limitation("vercel-js/responses/*/reasoning", "reasoning", "The OpenAI provider streams only reasoning summaries."),
    Limitation(
        "openai-*/chat-loop/*", "usage", "The loop does not request usage, because that chunk has no choices[0]."
    ),
    Limitation("langchain-py/chat/*", "usage", "With a custom base URL, usage is not requested by default."),
    Limitation("vercel-js/chat-compatible/*", "usage", "Usage is not requested by default."),
    Limitation(
        "langchain-py/messages/sglang/*", "usage", "Input tokens are read from message_delta, which lacks them."
    ),
    Limitation(
        "langchain-py/messages/llama.cpp/*", "usage", "Input tokens are read from message_delta, which lacks them."
    ),
    Limitation("langchain-py/chat/*", "id", "LangChain uses its run ID as the message ID."),
    Limitation("langchain-py/messages/*", "id", "LangChain uses its run ID as the message ID."),
)


class Driver:
    """The process that runs all requests of one library."""

    def __init__(self, library, log_path):
        self.library = library
        self.log_path = log_path
        self.request_ids = itertools.count()
        self.pending = {}

    @contextlib.asynccontextmanager
    async def running(self):
        name, language = self.library.split("-")
        command = [sys.executable, HERE / "driver.py"] if language == "py" else ["node", HERE / "driver.cjs"]
        # The user's environment could configure proxies, API keys or tracing. The npm packages are next to Python's.
        environment = {"PATH": os.environ["PATH"], "NODE_PATH": str(Path(sys.prefix) / "node_modules")}

        pipe = asyncio.subprocess.PIPE
        with self.log_path.open("w") as log:
            self.process = await asyncio.create_subprocess_exec(
                *command, name, stdin=pipe, stdout=pipe, stderr=log, env=environment, limit=1 << 24
            )

        self.reader = asyncio.create_task(self.read_replies())
        try:
            yield self
        finally:
            if self.process.returncode is None:
                self.process.kill()
            await self.process.wait()
            await self.reader

    async def read_replies(self):
        async for line in self.process.stdout:
            reply = json.loads(line)
            self.pending.pop(reply.pop("id")).set_result(reply)

    async def call(self, case, url):
        request = {
            "id": next(self.request_ids),
            "mode": case.mode,
            "url": url,
            "model": case.model,
            "messages": [{"role": "user", "content": "What is the weather like?"}],
            "tool": TOOL,
        }
        reply = asyncio.get_running_loop().create_future()
        self.pending[request["id"]] = reply
        self.process.stdin.write(json.dumps(request).encode() + b"\n")

        await asyncio.wait([reply, self.reader], timeout=CALL_SECONDS_MAX, return_when=asyncio.FIRST_COMPLETED)
        if not reply.done():
            raise CheckFailure(f"the driver has exited or hangs; see {self.log_path}")
        return reply.result()
