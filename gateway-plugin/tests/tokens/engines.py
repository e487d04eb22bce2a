#!/usr/bin/env python3
"""Generates ENGINE.json.gz: the prompts that an engine's own code renders for the requests in `shapes.py`.

    python engines.py vllm      # in the environment of `make check-vllm`
    python engines.py sglang    # in the environment of `make check-sglang`

No engine is started and nothing is downloaded. Each request passes through the engine's own validation, conversion,
template and tokenizer. The models are those of cases.json, and some whose templates write all their variables as JSON.
A case has the number of tokens and their text, or null if the engine rejects the request.
"""

import asyncio
import copy
import gzip
import importlib.metadata
import json
import logging
import pathlib
import sys
import tempfile
from types import SimpleNamespace

import shapes

HERE = pathlib.Path(__file__).parent
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "torch_dtype": "float32",
    "vocab_size": 2048,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_attention_heads": 2,
    "num_hidden_layers": 1,
    "max_position_embeddings": 16384,
}
MIRROR = """{# Reasoning is written between <think> and </think>. #}
{{ [reasoning_effort | default(none), enable_thinking | default(none), documents | default(none)] | tojson }}
{{ tools | default(none) | tojson }}
{% for one in messages %}
{{ one | tojson }}
{% endfor %}
{{ add_generation_prompt }}"""
MIRRORS = {
    "mirror": MIRROR,
    # Both engines pass the content to this template as a list of parts, and vLLM keeps the role.
    "mirror of parts": "{# 'developer' #}{% for m in messages %}{% for part in m.content %}{% endfor %}{% endfor %}"
    + MIRROR,
    # Only vLLM detects this loop over content parts. Both engines merge system messages, as for Qwen3.5.
    "mirror with system first": (
        "{% macro show(value) %}{% for part in value %}{% endfor %}{% endmacro %}{% for x in messages %}{{ show(x.content) }}"
        "{% if x.role == 'system' and not loop.first %}{{ raise_exception('system must be first') }}{% endif %}{% endfor %}"
        + MIRROR
    ),
    # Only SGLang passes content parts, because it detects a keyword in the template. It also merges system messages,
    # because the template drops later ones.
    "mirror without later system": "{# image #}"
    + MIRROR.replace("in messages", "in messages[:1] + messages[1:] | rejectattr('role', 'eq', 'system') | list"),
    # vLLM uses the effort `low` to disable thinking. SGLang tries again with tools that are not wrapped.
    "efforts and flat tools": "{# </think> #}{{ reasoning_effort == 'low' }}{% for tool in tools or [] %}{{ tool.name + '!' }}{% endfor %}",
}


async def vllm(directory):
    """Returns a function that tokenizes a request like vLLM with --enable-auto-tool-choice --tool-call-parser."""
    from vllm.config import ModelConfig, VllmConfig
    from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
    from vllm.entrypoints.anthropic.serving import AnthropicServingMessages, DisabledThinkingEffortResolver
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.entrypoints.openai.completion.protocol import CompletionRequest
    from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
    from vllm.renderers import renderer_from_config
    from vllm.renderers.online_renderer import OnlineRenderer

    config = ModelConfig(model=directory)
    renderer = OnlineRenderer(
        config,
        renderer_from_config(VllmConfig(model_config=config)),
        request_logger=None,
        enable_auto_tools=True,
        tool_parser="pythonic",
    )
    anthropic = object.__new__(AnthropicServingMessages)
    anthropic.online_renderer = renderer
    anthropic.model_config = config
    options = {
        "merge_inline_system": anthropic._should_merge_inline_system(renderer),
        "disabled_thinking_effort": await DisabledThinkingEffortResolver(renderer)._probe(),
    }

    async def token_ids(api, body):
        if api == "completions":
            return (await renderer.render_completion(CompletionRequest(**body)))[0]["prompt_token_ids"]
        if api == "responses":
            return (await renderer.render_responses(ResponsesRequest(**body))).engine_input["prompt_token_ids"]
        request = (
            ChatCompletionRequest(**body)
            if api == "chat"
            else anthropic.to_chat_completion_request(AnthropicMessagesRequest(**body), **options)
        )
        _, (prompt,) = await renderer.render_chat(request)
        return prompt["prompt_token_ids"]

    return token_ids


async def sglang(directory):
    """Returns a function that tokenizes a request like SGLang with --reasoning-parser qwen3."""
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.entrypoints.anthropic.protocol import AnthropicMessagesRequest
    from sglang.srt.entrypoints.anthropic.serving import AnthropicServing
    from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest, CompletionRequest, ResponsesRequest
    from sglang.srt.entrypoints.openai.serving_completions import OpenAIServingCompletion
    from sglang.srt.entrypoints.openai.serving_responses import OpenAIServingResponses
    from sglang.srt.hf_transformers.tokenizer import get_tokenizer
    from sglang.srt.parser.template_manager import TemplateManager
    from sglang.srt.runtime_context import publish
    from sglang.srt.server_args import ServerArgs

    arguments = ServerArgs(model_path=directory, device="cpu", attention_backend="torch_native")
    publish(arguments, role="tokenizer")
    tokenizer = get_tokenizer(directory)
    manager = SimpleNamespace(
        tokenizer=tokenizer,
        processor=None,
        model_config=ModelConfig(directory),
        model_path=directory,
        served_model_name="m",
        server_args=arguments,
        config_value={"reasoning_parser": "qwen3"}.get,
    )
    templates = TemplateManager()
    templates.load_chat_template(manager, None, directory)
    serving = OpenAIServingResponses(manager, templates)

    async def token_ids(api, body):
        if api == "completions":
            prompt, _ = OpenAIServingCompletion(manager, templates)._convert_to_internal_request(
                CompletionRequest(**body)
            )
            # `TokenizerManager._tokenize_texts` encodes the text.
            return tokenizer.encode(prompt.text if isinstance(prompt.text, str) else prompt.text[0])
        if api == "responses":
            _, _, (prompt,), _ = await serving._make_request(ResponsesRequest(**body), None, tokenizer)
            return prompt
        request = (
            ChatCompletionRequest(**body)
            if api == "chat"
            else AnthropicServing(serving)._convert_to_chat_completion_request(AnthropicMessagesRequest(**body))
        )
        if error := serving._validate_request(request):
            raise ValueError(error)
        return serving._convert_to_internal_request(request)[0].input_ids

    return token_ids


async def main(engine):
    from tokenizers import Tokenizer

    cases = json.loads((HERE / "cases.json").read_text())
    models = cases["models"]
    models += [
        {**models[0], "name": name, "config": {**models[0]["config"], "chat_template": source}}
        for name, source in MIRRORS.items()
    ]
    requests = [{"api": api, "name": name, "body": body} for api, name, body in shapes.requests()]
    for model in models:
        tokenizer = json.dumps(cases["tokenizers"][model["tokenizer"]])
        decoder = Tokenizer.from_str(tokenizer)
        model["prompts"] = []
        with tempfile.TemporaryDirectory() as directory:
            for name, content in [
                ("tokenizer", tokenizer),
                ("tokenizer_config", json.dumps(model["config"])),
                ("config", json.dumps(CONFIG)),
            ]:
                pathlib.Path(directory, name + ".json").write_text(content)
            token_ids = await {"vllm": vllm, "sglang": sglang}[engine](directory)
            logging.disable(logging.ERROR)
            for request in requests:
                try:
                    ids = await token_ids(request["api"], copy.deepcopy(request["body"]))
                    model["prompts"].append(
                        {"tokens": len(ids), "text": decoder.decode(ids, skip_special_tokens=False)}
                    )
                except Exception as error:  # noqa: BLE001 - Any error means that the engine rejects the request.
                    print(f"{model['name']}: {request['api']}, {request['name']}: rejected: {error!r:.150}")
                    model["prompts"].append(None)
    out = {"made_with": f"{engine} {importlib.metadata.version(engine)}", "requests": requests, "models": models}
    (HERE / f"{engine}.json.gz").write_bytes(gzip.compress(json.dumps(out, ensure_ascii=False).encode(), mtime=0))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
