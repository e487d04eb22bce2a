"""Requests for `engines.py`, structured like those of real clients and agents. The texts are made up."""


def text(words, kind="text", **more):
    return {"type": kind, "text": words, **more}


def say(role, content, **more):
    return {"role": role, "content": content, **more}


SCHEMA = {
    "type": "object",
    "properties": {"path": {"type": "string"}, "n": {"type": "integer", "minimum": 1.0}},
    "required": ["path"],
}
HI = [say("user", "Hi")]
BILLING = "x-anthropic-billing-header: cch=1a2b;"
CACHED = {"cache_control": {"type": "ephemeral"}}


def completions():
    yield "text", {"prompt": "Größe 1 2"}
    yield "list of one text", {"prompt": ["one"]}
    yield "without special tokens", {"prompt": "one", "add_special_tokens": False}


def chat():
    read = {"type": "function", "function": {"name": "read", "description": "Reads <a> file", "parameters": SCHEMA}}
    bare = {"function": {"strict": True, "x": 1, "name": "now"}, "y": 2}
    late = {
        "type": "function",
        "defer_loading": True,
        "function": {"parameters": SCHEMA, "name": "late", "strict": None},
    }

    def called(arguments, result="ok", **more):
        call = {"type": "function", "id": "call12345", "function": {"name": "read", "arguments": arguments}, **more}
        return {
            "messages": HI + [say("assistant", None, tool_calls=[call]), say("tool", result, tool_call_id="call12345")],
            "tools": [read],
        }

    yield "plain", {"messages": [say("system", " S "), *HI, say("assistant", "Hello"), say("user", "And?")]}
    yield "parts", {"messages": [say("system", [text("a"), text("b")]), say("user", [text("c"), text(""), text(" d")])]}
    yield (
        "names",
        {"messages": [say("user", "x", name="ann", extra=1), say("assistant", None, name="bot"), say("user", "")]},
    )
    yield "developer first", {"messages": [say("developer", "D"), *HI]}
    yield (
        "developer later",
        {"messages": [say("system", "S"), *HI, say("developer", [text("a"), text("b")]), say("user", "x")]},
    )
    yield "billing line", {"messages": [say("system", BILLING + "\nS"), *HI]}
    yield "billing part", {"messages": [say("system", [text(BILLING), text("S")]), *HI]}
    yield "reasoning_content", {"messages": HI + [say("assistant", "A", reasoning_content="hm"), say("user", "x")]}
    yield "reasoning", {"messages": HI + [say("assistant", "A", reasoning="hm"), say("user", "x")]}
    yield (
        "thinking part",
        {"messages": HI + [say("assistant", [{"type": "thinking", "thinking": "hm"}, text("A")]), say("user", "x")]},
    )
    yield "one tool", {"messages": HI, "tools": [read]}
    yield "optional fields of tools", {"messages": HI, "tools": [bare, late, read]}
    yield "no tools", {"messages": HI, "tools": []}
    yield "null tools", {"messages": HI, "tools": None, "tool_choice": None}
    yield "tool choice none", {"messages": HI, "tools": [read], "tool_choice": "none"}
    yield "tool choice required", {"messages": HI, "tools": [read, bare], "tool_choice": "required"}
    yield (
        "named tool choice",
        {"messages": HI, "tools": [bare, read], "tool_choice": {"type": "function", "function": {"name": "read"}}},
    )
    yield "tools of a message", {"messages": [say("developer", "D", tools=[read]), *HI]}
    yield "tool call", called('{"path": "Zürich", "n": 2.0}')
    yield "tool call with index", called("{}", index=0)
    yield "tool result in parts", called("{}", [text("a"), text("b")])
    yield "empty arguments", called("")
    yield "cut arguments", called('{"path": "a')
    yield "arguments that are no object", called("[1]")
    yield "empty tool calls", {"messages": HI + [say("assistant", "A", tool_calls=[]), say("user", "x")]}
    yield "assistant last", {"messages": HI + [say("assistant", "Once")]}
    for name, content in [("text", "Once upon "), ("parts", [text("Once"), text("upon")])]:
        yield (
            f"continued {name}",
            {
                "messages": HI + [say("assistant", content)],
                "continue_final_message": True,
                "add_generation_prompt": False,
            },
        )
    yield (
        "continued without a second flag",
        {"messages": HI + [say("assistant", "Once")], "continue_final_message": True},
    )
    yield "no generation prompt", {"messages": HI, "add_generation_prompt": False}
    yield "special tokens", {"messages": HI, "add_special_tokens": True}
    yield "documents", {"messages": HI, "documents": [{"title": "T", "text": "é"}]}
    yield "effort", {"messages": HI, "reasoning_effort": "low"}
    yield "effort none", {"messages": HI, "reasoning_effort": "none"}
    yield (
        "effort and options",
        {
            "messages": HI,
            "reasoning_effort": "low",
            "chat_template_kwargs": {"enable_thinking": False, "reasoning_effort": "high"},
        },
    )
    yield "thinking off", {"messages": HI, "thinking": {"type": "disabled"}, "reasoning_effort": "high"}
    yield "thinking with an effort", {"messages": HI, "thinking": {"effort": "low"}, "reasoning_effort": "high"}
    yield "reasoning object", {"messages": HI, "reasoning": {"effort": "high"}}
    yield "reasoning enabled", {"messages": HI, "reasoning": {"enabled": True}}
    yield "input ids", {"messages": HI, "input_ids": [11, 12, 13]}


def responses():
    read = {"type": "function", "name": "read", "description": "Reads", "strict": False, "parameters": SCHEMA}
    bare = {"type": "function", "name": "now", "parameters": {}}
    patch = {"type": "custom", "name": "patch", "description": "Edits"}
    grammar = {**patch, "format": {"type": "grammar", "syntax": "lark", "definition": "start: /.+/"}}
    space = {
        "type": "namespace",
        "name": "agents",
        "description": "Others",
        "tools": [{**read, "name": "spawn"}, bare, patch],
    }
    search = {"type": "web_search", "external_web_access": False}

    def item(role, *words, **more):
        kind = "output_text" if role == "assistant" else "input_text"
        return {"type": "message", "role": role, "content": [text(one, kind) for one in words], **more}

    def thought(summary, content, **more):
        return {
            "type": "reasoning",
            "summary": [text(one, "summary_text") for one in summary],
            "content": content and [text(one, "reasoning_text") for one in content],
            "encrypted_content": None,
            **more,
        }

    def call(arguments='{"path":"é"}', **more):
        return {"type": "function_call", "name": "read", "arguments": arguments, "call_id": "call12345", **more}

    def output(value, kind="function_call_output"):
        return {"type": kind, "call_id": "call12345", "output": value}

    start = [item("developer", "rules", "more rules"), item("user", "context"), item("user", "task")]
    agent = {
        "instructions": "I",
        "tools": [read, patch, space, search],
        "tool_choice": "auto",
        "parallel_tool_calls": False,
        "reasoning": {"summary": "auto"},
        "store": False,
        "include": ["reasoning.encrypted_content"],
        "prompt_cache_key": "k",
    }
    yield "text", {"input": "Hi"}
    yield (
        "instructions",
        {
            "input": HI + [say("assistant", "A"), say("user", [text("a", "input_text"), text("b", "input_text")])],
            "instructions": "I",
        },
    )
    yield "agent, first turn", {**agent, "input": start}
    yield (
        "agent, later turn",
        {
            **agent,
            "input": start
            + [
                thought([], ["hm"]),
                item("assistant", "Looking"),
                call(),
                call(name="spawn", namespace="agents"),
                output("ok"),
                output([text("a", "input_text"), text("b", "input_text")]),
                {
                    "type": "custom_tool_call",
                    "status": "completed",
                    "call_id": "call12345",
                    "name": "patch",
                    "input": "*** é\n",
                },
                output("done", "custom_tool_call_output"),
                item("assistant", "Done"),
                item("developer", "new rules"),
                item("user", "next"),
            ],
        },
    )
    yield "one tool", {"input": "Hi", "tools": [read]}
    yield "optional fields of tools", {"input": "Hi", "tools": [bare, {**read, "strict": True, "defer_loading": True}]}
    yield "custom tool with a grammar", {"input": "Hi", "tools": [grammar]}
    yield "custom tool without a description", {"input": "Hi", "tools": [{"type": "custom", "name": "patch"}]}
    yield "only built-in tools", {"input": "Hi", "tools": [search]}
    yield "tool choice none", {"input": "Hi", "tools": [read], "tool_choice": "none"}
    yield (
        "named tool choice",
        {"input": "Hi", "tools": [bare, read], "tool_choice": {"type": "function", "name": "read"}},
    )
    yield "developer as text", {"input": [say("developer", "D"), *HI]}
    yield "system later", {"instructions": "I", "input": HI + [say("system", "S"), say("user", "x")]}
    yield (
        "summary and content",
        {"input": HI + [thought(["s1", "s2"], ["c1", "c2"], id="rs_1"), item("assistant", "A"), *HI]},
    )
    yield "empty reasoning", {"input": HI + [thought([], None), item("assistant", "A"), *HI]}
    yield "two thoughts", {"input": HI + [thought(["a"], None), thought(["b"], None), call(), output("ok")]}
    yield "two answers", {"input": HI + [item("assistant", "A", "B"), say("assistant", "C"), *HI]}
    yield "two answers as text", {"input": HI + [say("assistant", "A"), say("assistant", "B"), *HI]}
    yield "answer after a call", {"input": HI + [call(), item("assistant", "A"), output("ok")]}
    yield (
        "phases",
        {
            "input": HI
            + [
                thought(["a"], None),
                item("assistant", "A", phase="commentary"),
                call(),
                output("ok"),
                item("assistant", "B", phase="final_answer"),
                *HI,
            ]
        },
    )
    yield "cut arguments", {"input": HI + [call('{"path": "a'), output("ok")]}
    yield "incomplete answer", {"input": HI + [item("assistant", "Once", status="incomplete")]}
    yield "effort", {"input": "Hi", "reasoning": {"effort": "high"}}
    yield "effort none", {"input": "Hi", "reasoning": {"effort": "none"}}
    yield "options", {"input": "Hi", "chat_template_kwargs": {"enable_thinking": False}}


def messages():
    read = {"name": "read", "description": "Reads", "input_schema": SCHEMA}
    bare = {"name": "now", "input_schema": {"properties": {}}, "strict": True, "defer_loading": True}
    use = {"type": "tool_use", "id": "call12345", "name": "read", "input": {"path": "é", "n": 1.0}}

    def result(content, **more):
        return {"type": "tool_result", "tool_use_id": "call12345", "content": content, **more}

    def think(words):
        return {"type": "thinking", "thinking": words, "signature": "s"}

    def after(*blocks):
        return {"messages": HI + [say("assistant", [use]), say("user", list(blocks))], "tools": [read]}

    agent = {
        "system": [text(BILLING), text("You are an agent.", **CACHED), text("\nRules", **CACHED)],
        "tools": [read],
        "metadata": {"user_id": "u"},
        "output_config": {"effort": "high"},
    }
    start = [say("user", [text("reminder\n"), text("task", **CACHED)])]
    yield "plain", {"system": "S", "messages": HI + [say("assistant", "A"), say("user", [text("x")])]}
    yield "system first", {"system": "S", "messages": [say("system", "a"), *HI, say("system", "b"), say("system", "c")]}
    yield "system after an answer", {"messages": HI + [say("assistant", "A"), say("system", "a"), say("user", "x")]}
    yield "blank system", {"system": " ", "messages": HI}
    yield "billing line", {"system": BILLING + "\nS", "messages": HI}
    yield "agent, first turn", {**agent, "messages": start}
    yield (
        "agent, later turn",
        {
            **agent,
            "messages": start
            + [
                say("system", [text(" a "), text("b")]),
                say("assistant", [text("Looking"), use]),
                say("user", [result("ok", **CACHED)]),
                say("system", " c\n"),
            ],
        },
    )
    yield (
        "thinking blocks",
        {
            "messages": HI + [say("assistant", [think("a"), think("b"), text("A"), use]), say("user", [result("ok")])],
            "thinking": {"type": "adaptive"},
        },
    )
    yield "only thinking", {"messages": HI + [say("assistant", [think("a")]), *HI]}
    yield (
        "redacted thinking",
        {"messages": HI + [say("assistant", [{"type": "redacted_thinking", "data": "x"}, text("A")]), *HI]},
    )
    yield "thinking enabled", {"messages": HI, "thinking": {"type": "enabled", "budget_tokens": 1024}}
    yield "thinking disabled", {"messages": HI, "thinking": {"type": "disabled"}, "output_config": {"effort": "high"}}
    yield "highest effort", {"messages": HI, "output_config": {"effort": "xhigh"}}
    yield "empty texts", {"messages": [say("user", [text(""), text("x")]), say("assistant", []), *HI]}
    yield "result in parts", after(result([text("a"), text(""), text("b")]))
    yield "empty results", after(result(None), result([]), result([text("a")], is_error=True))
    yield "text around a result", after(text("before"), result("ok"), text("after"))
    yield "optional fields of tools", {"messages": HI, "tools": [bare, {**read, "type": "custom", **CACHED}]}
    yield "built-in tool", {"messages": HI, "tools": [{"type": "web_search_20250305", "name": "web_search"}, read]}
    yield "no tools", {"messages": HI, "tools": []}
    yield "tool choice none", {"messages": HI, "tools": [read], "tool_choice": {"type": "none"}}
    yield "named tool choice", {"messages": HI, "tools": [bare, read], "tool_choice": {"type": "tool", "name": "read"}}
    yield "assistant last", {"messages": HI + [say("assistant", "Once")]}
    yield "options", {"messages": HI, "chat_template_kwargs": {"enable_thinking": False}}


def requests():
    """Yields the API, the name and the body of each request."""
    for api in [completions, chat, responses, messages]:
        for name, body in api():
            yield api.__name__, name, {"model": "m", **body, **({"max_tokens": 2048} if api is messages else {})}
