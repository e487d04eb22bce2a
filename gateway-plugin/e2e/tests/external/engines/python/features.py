#!/usr/bin/env python3
"""Uses each feature of the OpenAI client once and records what the client sent and received.

    features.py URL...      # the first request goes to the first URL, the next one to the next URL, and so on

Prints one JSON line for each feature: `feature`, `outcome` (`ok`, or the name of the exception that the client raised) and
`exchanges`, one for each HTTP request: `id` (its `x-request-id`), `status`, `type` (the content type), and the request and
response bodies (`sent`, `received`), one character for each byte.

It uses the `openai` and `anthropic` packages, and calls endpoints that neither supports through their HTTP library.
"""

import itertools
import json
import sys

import anthropic
import httpx2 as httpx
import openai

MODEL = "test-model"
FEATURES = []


class Recorder(httpx.HTTPTransport):
    """Sends each request to the next URL and keeps the bytes of both bodies."""

    def __init__(self, urls):
        super().__init__()
        self.urls = itertools.cycle([httpx.URL(url) for url in urls])
        self.start("none")

    def start(self, feature):
        self.feature, self.exchanges = feature, []

    def handle_request(self, request):
        target = next(self.urls)
        request.url = request.url.copy_with(host=target.host, port=target.port)
        request.headers["host"] = f"{target.host}:{target.port}"
        request.headers["x-request-id"] = f"{self.feature}-{len(self.exchanges)}"
        exchange = {"id": request.headers["x-request-id"], "sent": request.read(), "received": []}
        self.exchanges.append(exchange)
        response = super().handle_request(request)
        exchange |= {"status": response.status_code, "type": response.headers.get("content-type")}
        response.stream = Recorded(response.stream, exchange["received"])
        return response


class Recorded(httpx.SyncByteStream):
    def __init__(self, stream, parts):
        self.stream, self.rest, self.parts = stream, iter(stream), parts

    def __iter__(self):
        for part in self.rest:
            self.parts.append(part)
            yield part

    def close(self):
        # A client may stop reading at the last event.
        self.parts.extend(self.rest)
        self.stream.close()


def feature(use):
    FEATURES.append(use)
    return use


def user(text):
    return [{"role": "user", "content": text}]


def chat(client, text="Name a city.", **options):
    options = {"model": MODEL, "messages": user(text), "temperature": 0, "max_tokens": 12} | options
    response = client.openai.chat.completions.create(**options)
    return list(response) if options.get("stream") else response


def complete(client, prompt="The capital of France is", **options):
    options = {"model": MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 12} | options
    response = client.openai.completions.create(**options)
    return list(response) if options.get("stream") else response


def respond(client, text="Name a river.", **options):
    options = {"model": MODEL, "input": text, "temperature": 0, "max_output_tokens": 12} | options
    response = client.openai.responses.create(**options)
    return list(response) if options.get("stream") else response


CITY = {
    "type": "object",
    "properties": {"city": {"enum": ["Paris", "Rome"]}},
    "required": ["city"],
    "additionalProperties": False,
}
WEATHER = {
    "type": "function",
    "function": {"name": "get_weather", "description": "Weather of a city", "parameters": CITY},
}
CALL = {"id": "call_1", "type": "function", "function": {"name": "get_weather", "arguments": '{"city": "Paris"}'}}
USAGE = {"stream": True, "stream_options": {"include_usage": True}}
# vLLM refuses several choices at temperature 0.
GREEDY = {"temperature": 1, "extra_body": {"top_k": 1}}

# Chats.
feature(chat)
for name, options in {
    "chat_stream": {"stream": True},
    "chat_stream_usage": USAGE,
    "chat_stream_usage_of_each_event": {
        "stream": True,
        "stream_options": {"include_usage": True, "continuous_usage_stats": True},
    },
    "chat_logprobs": {"logprobs": True, "top_logprobs": 2},
    "chat_logprobs_stream": {"logprobs": True, "top_logprobs": 2, "stream": True},
    "chat_two_choices": {"n": 2, **GREEDY},
    "chat_two_choices_stream": {"n": 2, "stream": True, **GREEDY},
    "chat_stop": {"stop": ["a", "e"]},
    "chat_sampling": {"top_p": 0.9, "presence_penalty": 0.5, "frequency_penalty": 0.5, "logit_bias": {"5": -100}},
    "chat_completion_tokens": {"max_tokens": None, "max_completion_tokens": 7},
    "chat_developer": {"messages": [{"role": "developer", "content": "Be brief."}, *user("Name a lake.")]},
    "chat_content_list": {"messages": user([{"type": "text", "text": "Name"}, {"type": "text", "text": "a hill."}])},
    "chat_continued": {
        "messages": [*user("Count."), {"role": "assistant", "content": "One, two"}],
        "extra_body": {"add_generation_prompt": False, "continue_final_message": True},
    },
    "chat_token_ids": {"extra_body": {"return_token_ids": True}},
    "chat_token_ids_stream": {"extra_body": {"return_token_ids": True}, "stream": True},
    "chat_ignored_fields": {
        "user": "ann",
        "metadata": {"a": "b"},
        "store": False,
        "service_tier": "auto",
        "parallel_tool_calls": True,
    },
    "chat_tools_auto": {"tools": [WEATHER], "tool_choice": "auto"},
    "chat_tools_required": {"tools": [WEATHER], "tool_choice": "required", "max_tokens": 64},
    "chat_tools_required_stream": {"tools": [WEATHER], "tool_choice": "required", "max_tokens": 64, **USAGE},
    "chat_tool_named": {
        "tools": [WEATHER],
        "tool_choice": {"type": "function", "function": {"name": "get_weather"}},
        "max_tokens": 64,
    },
    "chat_tool_result": {
        "messages": [
            *user("Weather?"),
            {"role": "assistant", "tool_calls": [CALL]},
            {"role": "tool", "tool_call_id": "call_1", "content": "21 degrees"},
        ],
        "tools": [WEATHER],
    },
    "chat_json_schema": {
        "response_format": {"type": "json_schema", "json_schema": {"name": "city", "schema": CITY}},
        "max_tokens": 64,
    },
    # Errors.
    "chat_unknown_model": {"model": "no-such-model"},
    "chat_bad_temperature": {"temperature": -3},
    "chat_bad_type": {"max_tokens": "many"},
    "chat_bad_tool_choice": {"tool_choice": "required"},
    "chat_no_messages": {"messages": []},
    "chat_bad_role": {"messages": [{"role": "nobody", "content": "x"}]},
    "chat_image": {"messages": user([{"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}])},
    "chat_too_long": {"messages": user("word " * 20_000)},
    "chat_too_long_stream": {"messages": user("word " * 20_000), "stream": True},
}.items():
    feature(lambda client, options=options: chat(client, **options)).__name__ = name


@feature
def chat_parsed(client):
    form = {"type": "json_schema", "json_schema": {"name": "city", "strict": True, "schema": CITY}}
    client.openai.chat.completions.parse(
        model=MODEL, messages=user("A city?"), temperature=0, max_tokens=64, response_format=form
    )


@feature
def chat_cached(client):
    """The second response reports cached tokens."""
    for _ in range(2):
        chat(client, "A prompt of several blocks. " * 20)


# Completions.
feature(complete)
for name, options in {
    "complete_stream": USAGE,
    "complete_echo": {"echo": True, "logprobs": 1},
    "complete_list": {"prompt": ["One, two,", "Uno, dos,"]},
    "complete_token_ids": {"prompt": list(range(20, 60))},
    "complete_lists_of_token_ids": {"prompt": [list(range(20, 60)), list(range(90, 99))]},
    "complete_two_choices": {"n": 2, "stop": "a", **GREEDY},
    "complete_suffix": {"suffix": "."},
    "complete_no_prompt": {"prompt": None},
    "complete_too_long": {"prompt": [7] * 9_000},
}.items():
    feature(lambda client, options=options: complete(client, **options)).__name__ = name

# Responses.
feature(respond)
for name, options in {
    "respond_stream": {"stream": True},
    "respond_instructions": {"instructions": "Be brief.", "input": user("Name a sea.")},
    "respond_tools": {"tools": [{"type": "function", "name": "get_weather", "parameters": CITY, "strict": True}]},
    "respond_text_format": {
        "text": {"format": {"type": "json_schema", "name": "city", "schema": CITY}},
        "max_output_tokens": 64,
    },
    "respond_unknown_previous": {"previous_response_id": "resp_0"},
    "respond_bad_input": {"text": [{"type": "nothing"}]},
}.items():
    feature(lambda client, options=options: respond(client, **options)).__name__ = name


@feature
def respond_continued(client):
    """Each request may reach another gateway, but only one engine has the response."""
    first = respond(client, "Name a bridge.")
    client.openai.responses.retrieve(first.id)
    second = respond(client, "And where is it?", previous_response_id=first.id)
    list(
        client.openai.responses.create(
            model=MODEL, input="Why?", previous_response_id=second.id, temperature=0, max_output_tokens=8, stream=True
        )
    )
    client.openai.responses.cancel(first.id)


@feature
def respond_unknown(client):
    client.openai.responses.retrieve("resp_0")


# Anthropic's client has no temperature parameter.
FIRST = {"temperature": 0}


# The client's other APIs.
@feature
def models(client):
    list(client.openai.models.list())


@feature
def model(client):
    client.openai.models.retrieve(MODEL)


@feature
def embeddings(client):
    client.openai.embeddings.create(model=MODEL, input="text")


@feature
def message(client):
    client.anthropic.messages.create(
        model=MODEL, max_tokens=12, messages=user("Name a wood."), system="Be brief.", extra_body=FIRST
    )


@feature
def message_stream(client):
    list(
        client.anthropic.messages.create(
            model=MODEL, max_tokens=12, messages=user("Name an island."), stream=True, extra_body=FIRST
        )
    )


@feature
def message_tools(client):
    tool = {"name": "get_weather", "description": "Weather", "input_schema": CITY}
    choice = {"type": "any"}
    client.anthropic.messages.create(
        model=MODEL, max_tokens=64, messages=user("Weather?"), tools=[tool], tool_choice=choice, extra_body=FIRST
    )


@feature
def message_tokens(client):
    client.anthropic.messages.count_tokens(model=MODEL, messages=user("Name a cape."))


# vLLM endpoints that neither client supports.
for name, method, path, body in [
    ("tokenize", "POST", "/tokenize", {"model": MODEL, "prompt": "some text"}),
    ("tokenize_chat", "POST", "/tokenize", {"model": MODEL, "messages": user("some text"), "return_token_strs": True}),
    ("detokenize", "POST", "/detokenize", {"model": MODEL, "tokens": [50, 60, 70]}),
    ("render", "POST", "/v1/chat/completions/render", {"model": MODEL, "messages": user("some text")}),
    ("rerank", "POST", "/v1/rerank", {"model": MODEL, "query": "a", "documents": ["b"]}),
    ("version", "GET", "/version", None),
    ("no_body", "POST", "/v1/chat/completions", None),
    ("wrong_method", "GET", "/v1/chat/completions", None),
]:
    feature(
        lambda client, call=(method, path, body): client.http.request(call[0], call[1], json=call[2])
    ).__name__ = name


@feature
def not_json(client):
    client.http.post("/v1/chat/completions", content=b'{"model": ', headers={"content-type": "application/json"})


class Clients:
    def __init__(self, urls):
        self.recorder = Recorder(urls)
        self.http = httpx.Client(transport=self.recorder, base_url=urls[0], timeout=60)
        self.openai = openai.OpenAI(base_url=f"{urls[0]}/v1", api_key="none", http_client=self.http, max_retries=0)
        self.anthropic = anthropic.Anthropic(base_url=urls[0], api_key="none", http_client=self.http, max_retries=0)


def text(data):
    return data.decode("latin-1")


def main():
    client = Clients(sys.argv[1:])
    for use in FEATURES:
        client.recorder.start(use.__name__)
        try:
            use(client)
            outcome = "ok"
        except (openai.OpenAIError, anthropic.AnthropicError, httpx.HTTPError) as error:
            outcome = type(error).__name__
        exchanges = [
            exchange | {"sent": text(exchange["sent"]), "received": text(b"".join(exchange["received"]))}
            for exchange in client.recorder.exchanges
        ]
        print(json.dumps({"feature": use.__name__, "outcome": outcome, "exchanges": exchanges}), flush=True)


if __name__ == "__main__":
    main()
