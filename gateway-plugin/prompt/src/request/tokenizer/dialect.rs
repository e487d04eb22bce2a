//! [`Dialect`]: how an engine converts requests for one model. Engines derive this from the chat template at their start.

use serde_json::{Value, json};

use super::renderer::Renderer;
use crate::EngineDialect;

/// The efforts of the messages API.
const EFFORTS: [&str; 5] = ["low", "medium", "high", "xhigh", "max"];
/// Text of a system message that follows a user message.
const LATER_SYSTEM: &str = "__later_system_message__";

/// The rules of an engine for a chat template.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub(super) engine: EngineDialect,
    /// Whether system messages are merged into one at the start, because the template accepts no later ones.
    pub(super) merges_system: bool,
    /// Whether the model writes its reasoning between `<think>` and `</think>`.
    pub(super) has_think_tags: bool,
    /// The effort that vLLM uses if a request of the messages API disables thinking.
    pub(super) effort_without_thinking: &'static str,
}

impl Dialect {
    /// Renders the conversations with which the engine examines the template.
    pub(super) fn probe(engine: EngineDialect, renderer: &Renderer) -> Self {
        let templates = renderer.templates();
        let conversation = json!([
            {"role": "system", "content": "t"}, {"role": "user", "content": "t"},
            {"role": "system", "content": LATER_SYSTEM}, {"role": "user", "content": "t"},
        ]);
        let merges = |has_tools: bool| {
            let template = templates.select(engine, has_tools);
            let text = template.and_then(|template| templates.probe(template, &conversation));
            match engine {
                // `_detect_merge_inline_system` in
                // https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/anthropic/serving.py
                EngineDialect::Vllm => text.is_none(),
                // `detect_inline_system_support` in
                // https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/parser/template_detection.py
                EngineDialect::Sglang => text.is_none_or(|text| !text.contains(LATER_SYSTEM)),
            }
        };
        let template = templates.select(engine, false);
        Self {
            engine,
            merges_system: merges(false) || merges(true),
            has_think_tags: template.is_some_and(|template| template.has_think_tags),
            effort_without_thinking: effort_without_thinking(renderer),
        }
    }
}

/// Returns `low` if the template rejects or ignores the effort `none`, as vLLM's `_probe_disabled_thinking_effort`
/// does.
fn effort_without_thinking(renderer: &Renderer) -> &'static str {
    let render = |effort: &str| {
        let request: Value =
            json!({"messages": [{"role": "user", "content": "Hi"}], "reasoning_effort": effort});
        let rendered = renderer.render(EngineDialect::Vllm, request);
        rendered.ok().map(|rendered| rendered.text)
    };
    let none = render("none");
    if none.is_none() || EFFORTS.into_iter().any(|effort| render(effort) == none) {
        "low"
    } else {
        "none"
    }
}
