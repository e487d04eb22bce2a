//! [`Renderer`] applies the chat template to a request, and produces the text that the engine would tokenize.
//!
//! It mirrors `render_chat` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/renderers/online_renderer.py) and
//! `_apply_jinja_template` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/openai/serving_chat.py).
//! The result is unspecified for requests that the engine rejects.

use serde_json::{Map, Value};

use super::fields::{flag, message, take, take_list, take_text};
use super::template::{Template, Templates};
use super::{messages, tools};
use crate::EngineDialect;
use crate::request::TokenizeError;

/// Maximum size of a chat template in a request, in bytes.
const REQUEST_TEMPLATE_BYTES_MAX: usize = 64 << 10;
/// The name under which a template from a request is compiled.
const REQUEST_TEMPLATE_NAME: &str = "the request's";

type Variables = Map<String, Value>;

/// A model's chat templates, and the special tokens that they can refer to.
#[derive(Debug)]
pub(super) struct Renderer {
    templates: Templates,
    named_tokens: Variables,
    trusts_request_template: bool,
}

/// A rendered chat.
#[derive(Debug)]
pub(super) struct Rendered {
    pub(super) text: String,
    /// Whether the tokenizer should add special tokens on top of those that the template wrote.
    pub(super) adds_special_tokens: bool,
    /// The text of a final assistant message that the model continues. SGLang encodes it separately.
    pub(super) continued: Option<String>,
}

impl Renderer {
    pub(super) const fn new(
        templates: Templates,
        named_tokens: Variables,
        trusts_request_template: bool,
    ) -> Self {
        Self {
            templates,
            named_tokens,
            trusts_request_template,
        }
    }

    pub(super) const fn templates(&self) -> &Templates {
        &self.templates
    }

    /// Returns the text of the beginning-of-sequence token.
    pub(super) fn bos_token(&self) -> Option<&str> {
        self.named_tokens.get("bos_token")?.as_str()
    }

    /// Renders a chat request as `engine` would. Fails if the request is malformed or no usable template accepts it.
    pub(super) fn render(
        &self,
        engine: EngineDialect,
        mut request: Value,
    ) -> Result<Rendered, TokenizeError> {
        let mut variables = self.named_tokens.clone();
        // `transformers` always defines this variable.
        variables.insert("documents".to_owned(), Value::Null);
        if let Value::Object(options) = take(&mut request, "chat_template_kwargs") {
            variables.extend(options);
        }
        if variables.contains_key("chat_template") {
            return Err(TokenizeError::Template);
        }

        let tools = tools::for_template(engine, &mut request)?;
        let template = self.templates.select(engine, tools.is_some());
        variables.insert("tools".to_owned(), tools.into());

        match engine {
            EngineDialect::Vllm => match take_text(&mut request, "chat_template") {
                Some(name_or_source) => {
                    self.render_with_request_template(&name_or_source, request, variables)
                }
                None => render_as_vllm(&self.templates, template, request, variables),
            },
            EngineDialect::Sglang | EngineDialect::LegacySglang => {
                render_as_sglang(engine, &self.templates, template, request, variables)
            }
        }
    }

    /// Renders a vLLM request that has a `chat_template` field. The field either selects one of the model's templates
    /// by name, or contains Jinja source, which is compiled only if request templates are trusted.
    fn render_with_request_template(
        &self,
        name_or_source: &str,
        request: Value,
        variables: Variables,
    ) -> Result<Rendered, TokenizeError> {
        if let named @ Some(_) = self.templates.get(name_or_source) {
            return render_as_vllm(&self.templates, named, request, variables);
        }

        if !self.trusts_request_template || name_or_source.len() > REQUEST_TEMPLATE_BYTES_MAX {
            return Err(TokenizeError::Template);
        }

        let mut templates = Templates::new();
        templates
            .add(REQUEST_TEMPLATE_NAME, name_or_source)
            .map_err(|_| TokenizeError::Template)?;
        render_as_vllm(
            &templates,
            templates.get(REQUEST_TEMPLATE_NAME),
            request,
            variables,
        )
    }
}

/// Adds the conversation and the request's options to `variables` as vLLM does, and renders `template`.
fn render_as_vllm(
    templates: &Templates,
    template: Option<&Template>,
    mut request: Value,
    mut variables: Variables,
) -> Result<Rendered, TokenizeError> {
    let template = template.ok_or(TokenizeError::Template)?;

    // The model either continues the last message or starts a new one, but cannot do both.
    let is_continued = flag(&request["continue_final_message"]) == Some(true);
    let adds_generation_prompt = flag(&request["add_generation_prompt"]).unwrap_or(!is_continued);
    if is_continued && adds_generation_prompt {
        return Err(TokenizeError::Shape);
    }

    if let Some(effort) = request["reasoning_effort"].as_str() {
        let thinking_enabled = Value::from(effort != "none");
        variables
            .entry("enable_thinking")
            .or_insert(thinking_enabled);
    }

    // These top-level fields take precedence over `chat_template_kwargs`.
    for field in ["documents", "reasoning_effort"] {
        if !request[field].is_null() {
            variables.insert(field.to_owned(), take(&mut request, field));
        }
    }

    let request_messages = take_list(&mut request, "messages");
    let conversation = messages::for_template(EngineDialect::Vllm, template, request_messages)?;
    variables.insert("messages".to_owned(), conversation.into());
    variables.insert(
        "add_generation_prompt".to_owned(),
        adds_generation_prompt.into(),
    );

    let text = if is_continued {
        templates.render_continued(&template.name, &mut variables)?
    } else {
        let text = templates.render(&template.name, &variables);
        text.map_err(|_| TokenizeError::Template)?
    };

    Ok(Rendered {
        text,
        adds_special_tokens: flag(&request["add_special_tokens"]) == Some(true),
        continued: None,
    })
}

/// Adds the conversation and the request's options to `variables` as SGLang does, and renders `template`.
///
/// SGLang ignores the `add_generation_prompt`, `add_special_tokens`, `chat_template` and `documents` fields.
fn render_as_sglang(
    engine: EngineDialect,
    templates: &Templates,
    template: Option<&Template>,
    mut request: Value,
    mut variables: Variables,
) -> Result<Rendered, TokenizeError> {
    let template = template.ok_or(TokenizeError::Template)?;
    add_sglang_reasoning(engine, &request, &mut variables);

    let request_messages = take_list(&mut request, "messages");
    let mut conversation = messages::for_template(engine, template, request_messages)?;

    // SGLang always adds the generation prompt. A final assistant message is either appended after that prompt for the
    // model to continue, or turned into a user message.
    let mut continued = None;
    let final_assistant_message =
        conversation.pop_if(|last| last["role"] == "assistant" && last["content"].is_string());
    if let Some(mut last) = final_assistant_message {
        let content = take_text(&mut last, "content");
        if flag(&request["continue_final_message"]) == Some(true) {
            continued = content.filter(|text| !text.is_empty());
        } else {
            conversation.push(message("user", content));
        }
    }

    variables.insert("messages".to_owned(), conversation.into());
    variables.insert("add_generation_prompt".to_owned(), true.into());

    let text = templates.render(&template.name, &variables).or_else(|_| {
        // Some templates expect bare function definitions, so unwrap the tools and try again.
        let tools = variables.get_mut("tools").and_then(Value::as_array_mut);
        for tool in tools.ok_or(TokenizeError::Template)? {
            *tool = take(tool, "function");
        }
        let text = templates.render(&template.name, &variables);
        text.map_err(|_| TokenizeError::Template)
    })?;

    Ok(Rendered {
        text,
        adds_special_tokens: false,
        continued,
    })
}

/// Derives the template's reasoning variables from the request, like `normalize_reasoning_inputs` in
/// [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/openai/protocol.py).
/// Variables that `chat_template_kwargs` already set are kept.
fn add_sglang_reasoning(engine: EngineDialect, request: &Value, variables: &mut Variables) {
    let reasoning = &request["reasoning"];
    // SGLang 1.0 also reads the `thinking` object of DeepSeek's API, which takes precedence.
    let thinking = match engine {
        EngineDialect::Sglang => &request["thinking"],
        EngineDialect::Vllm | EngineDialect::LegacySglang => &Value::Null,
    };
    let efforts = [
        &thinking["effort"],
        &reasoning["effort"],
        &reasoning["reasoning_effort"],
        &request["reasoning_effort"],
    ];

    let thinking_enabled =
        if let Some(effort) = efforts.into_iter().find(|effort| !effort.is_null()) {
            let effective_effort = variables
                .entry("reasoning_effort")
                .or_insert_with(|| effort.clone());
            if *effective_effort == "low" {
                // Nemotron 3's templates read this variable instead of the effort.
                variables.entry("low_effort").or_insert(true.into());
            }
            effort != "none"
        } else if thinking.is_object()
            || flag(&reasoning["enabled"]).or(flag(&reasoning["enable"])) == Some(true)
        {
            true
        } else {
            return;
        };
    let thinking_enabled = thinking["type"]
        .as_str()
        .map_or(thinking_enabled, |kind| kind != "disabled");

    for toggle in ["thinking", "enable_thinking"] {
        variables.entry(toggle).or_insert(thinking_enabled.into());
    }
}
