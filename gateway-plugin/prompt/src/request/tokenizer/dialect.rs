//! [`Dialect`] describes how an engine converts requests for a particular model.
//!
//! At startup, engines probe the chat template with test conversations to learn what it supports. This module repeats
//! those probes, so that the gateway converts requests in the same way.

use serde_json::{Value, json};

use super::renderer::Renderer;
use crate::EngineDialect;

/// The reasoning effort levels of the Messages API.
const EFFORTS: [&str; 5] = ["low", "medium", "high", "xhigh", "max"];
/// A marker that shows whether the template renders a system message in the middle of a conversation.
const LATER_SYSTEM: &str = "__later_system_message__";

/// An engine's conversion rules for one chat template.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub(super) engine: EngineDialect,
    /// Whether all system messages are merged into a leading one, because the template accepts no later ones.
    pub(super) merges_system: bool,
    /// Whether the model writes its reasoning between `<think>` and `</think>`.
    pub(super) has_think_tags: bool,
    /// Whether the template renders a message's `reasoning_content`.
    pub(super) reads_reasoning: bool,
    /// The reasoning effort that vLLM uses when a Messages API request disables thinking.
    pub(super) effort_without_thinking: &'static str,
}

impl Dialect {
    /// Determines the dialect by rendering the same test conversations as `engine`.
    pub(super) fn probe(engine: EngineDialect, renderer: &Renderer) -> Self {
        let default_template = renderer.templates().select(engine, false);
        let merges_system = [false, true]
            .into_iter()
            .any(|has_tools| !supports_inline_system(engine, renderer, has_tools));

        Self {
            engine,
            merges_system,
            has_think_tags: default_template.is_some_and(|template| template.has_think_tags),
            reads_reasoning: default_template.is_some_and(|template| template.reads_reasoning),
            effort_without_thinking: effort_without_thinking(renderer),
        }
    }
}

/// Returns `none`, or `low` if the template rejects or ignores the effort `none`. Mirrors vLLM's
/// `DisabledThinkingEffortResolver`.
fn effort_without_thinking(renderer: &Renderer) -> &'static str {
    let without_thinking = render_with_effort(renderer, "none");
    if without_thinking.is_none() {
        return "low";
    }

    let is_ignored = EFFORTS
        .into_iter()
        .any(|effort| render_with_effort(renderer, effort) == without_thinking);
    if is_ignored { "low" } else { "none" }
}

/// Renders a minimal chat as vLLM would. Returns `None` if the template rejects it.
fn render_with_effort(renderer: &Renderer, effort: &str) -> Option<String> {
    let request: Value =
        json!({"messages": [{"role": "user", "content": "Hi"}], "reasoning_effort": effort});
    let rendered = renderer.render(EngineDialect::Vllm, request).ok()?;
    Some(rendered.text)
}

/// Returns whether `engine` concludes that the template accepts a system message in the middle of a conversation.
fn supports_inline_system(engine: EngineDialect, renderer: &Renderer, has_tools: bool) -> bool {
    let conversation = json!([
        {"role": "system", "content": "t"}, {"role": "user", "content": "t"},
        {"role": "system", "content": LATER_SYSTEM}, {"role": "user", "content": "t"},
    ]);

    let templates = renderer.templates();
    let rendered = templates
        .select(engine, has_tools)
        .and_then(|template| templates.probe(template, &conversation));

    match engine {
        // See `_detect_merge_inline_system` in
        // https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/entrypoints/anthropic/serving.py
        EngineDialect::Vllm => rendered.is_some(),
        // See `detect_inline_system_support` in
        // https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/parser/template_detection.py
        EngineDialect::Sglang | EngineDialect::LegacySglang => {
            rendered.is_some_and(|text| text.contains(LATER_SYSTEM))
        }
    }
}
