//! [`Renderer`]: renders a chat request to the text that the engine encodes.
//!
//! It follows `render_chat` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/renderers/online_renderer.py) and
//! `_apply_jinja_template` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/openai/serving_chat.py).
//! The result for a request that the engine rejects does not matter.

use serde_json::{Map, Value};

use super::fields::{flag, message, take, take_list, take_text};
use super::template::{Template, Templates};
use super::{messages, tools};
use crate::EngineDialect;
use crate::request::Unscorable;

/// Maximum size of a chat template in a request, in bytes.
const REQUEST_TEMPLATE_BYTES_MAX: usize = 64 << 10;
/// Name of a template from a request.
const OF_REQUEST: &str = "the request's";

type Variables = Map<String, Value>;

/// The chat templates of a model, with the special tokens that they can use.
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
    /// Whether the tokenizer adds its special tokens, although templates write them.
    pub(super) adds_special_tokens: bool,
    /// Start of the output, which SGLang encodes separately.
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

    /// Returns the text of the token at the start of prompts.
    pub(super) fn bos_token(&self) -> Option<&str> {
        self.named_tokens.get("bos_token")?.as_str()
    }

    /// Renders the body of a chat request.
    pub(super) fn render(
        &self,
        engine: EngineDialect,
        mut request: Value,
    ) -> Result<Rendered, Unscorable> {
        let mut variables = self.named_tokens.clone();
        // `transformers` always defines this variable.
        variables.insert("documents".to_owned(), Value::Null);
        if let Value::Object(options) = take(&mut request, "chat_template_kwargs") {
            variables.extend(options);
        }
        if variables.contains_key("chat_template") {
            return Err(Unscorable::Template);
        }
        let tools = tools::for_template(engine, &mut request)?;
        let template = self.templates.select(engine, tools.is_some());
        variables.insert("tools".to_owned(), tools.into());
        match engine {
            EngineDialect::Vllm => match take_text(&mut request, "chat_template") {
                Some(given) => self.as_vllm_with(&given, request, variables),
                None => as_vllm(&self.templates, template, request, variables),
            },
            EngineDialect::Sglang => as_sglang(&self.templates, template, request, variables),
        }
    }

    /// Renders a request whose field `chat_template` is the name or the source of a template.
    fn as_vllm_with(
        &self,
        given: &str,
        request: Value,
        variables: Variables,
    ) -> Result<Rendered, Unscorable> {
        if let named @ Some(_) = self.templates.get(given) {
            return as_vllm(&self.templates, named, request, variables);
        }
        if !self.trusts_request_template || given.len() > REQUEST_TEMPLATE_BYTES_MAX {
            return Err(Unscorable::Template);
        }
        let mut templates = Templates::new();
        templates
            .add(OF_REQUEST, given)
            .map_err(|_| Unscorable::Template)?;
        as_vllm(&templates, templates.get(OF_REQUEST), request, variables)
    }
}

fn as_vllm(
    templates: &Templates,
    template: Option<&Template>,
    mut request: Value,
    mut variables: Variables,
) -> Result<Rendered, Unscorable> {
    let template = template.ok_or(Unscorable::Template)?;
    let is_continued = flag(&request["continue_final_message"]) == Some(true);
    let opens_output = flag(&request["add_generation_prompt"]).unwrap_or(!is_continued);
    if is_continued && opens_output {
        return Err(Unscorable::Shape);
    }
    if let Some(effort) = request["reasoning_effort"].as_str() {
        let thinks = Value::from(effort != "none");
        variables.entry("enable_thinking").or_insert(thinks);
    }
    // These fields take precedence over the template options of the request.
    for field in ["documents", "reasoning_effort"] {
        if !request[field].is_null() {
            variables.insert(field.to_owned(), take(&mut request, field));
        }
    }
    let given = take_list(&mut request, "messages");
    let conversation = messages::for_template(EngineDialect::Vllm, template, given)?;
    variables.insert("messages".to_owned(), conversation.into());
    variables.insert("add_generation_prompt".to_owned(), opens_output.into());
    let text = if is_continued {
        templates.render_open(&template.name, &mut variables)?
    } else {
        let text = templates.render(&template.name, &variables);
        text.map_err(|_| Unscorable::Template)?
    };
    Ok(Rendered {
        text,
        adds_special_tokens: flag(&request["add_special_tokens"]) == Some(true),
        continued: None,
    })
}

/// SGLang ignores the fields `add_generation_prompt`, `add_special_tokens`, `chat_template` and `documents`.
fn as_sglang(
    templates: &Templates,
    template: Option<&Template>,
    mut request: Value,
    mut variables: Variables,
) -> Result<Rendered, Unscorable> {
    let template = template.ok_or(Unscorable::Template)?;
    add_sglang_reasoning(&request, &mut variables);
    let given = take_list(&mut request, "messages");
    let mut conversation = messages::for_template(EngineDialect::Sglang, template, given)?;
    let mut continued = None;
    // SGLang always opens a new output. A last assistant message starts it, or else becomes the user's.
    let is_output = |last: &mut Value| last["role"] == "assistant" && last["content"].is_string();
    if let Some(mut last) = conversation.pop_if(is_output) {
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
        // Some templates expect functions without the object around them.
        let tools = variables.get_mut("tools").and_then(Value::as_array_mut);
        for tool in tools.ok_or(Unscorable::Template)? {
            *tool = take(tool, "function");
        }
        let text = templates.render(&template.name, &variables);
        text.map_err(|_| Unscorable::Template)
    })?;
    Ok(Rendered {
        text,
        adds_special_tokens: false,
        continued,
    })
}

/// Adds the variables of `normalize_reasoning_inputs` in
/// [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/openai/protocol.py).
/// The template options of the request take precedence.
fn add_sglang_reasoning(request: &Value, variables: &mut Variables) {
    let reasoning = &request["reasoning"];
    let efforts = [
        &reasoning["effort"],
        &reasoning["reasoning_effort"],
        &request["reasoning_effort"],
    ];
    let thinks = if let Some(effort) = efforts.into_iter().find(|effort| !effort.is_null()) {
        let used = variables.entry("reasoning_effort");
        if *used.or_insert_with(|| effort.clone()) == "low" {
            // The templates of Nemotron 3 read this variable instead of the effort.
            variables.entry("low_effort").or_insert(true.into());
        }
        effort != "none"
    } else if flag(&reasoning["enabled"]).or(flag(&reasoning["enable"])) == Some(true) {
        true
    } else {
        return;
    };
    for toggle in ["thinking", "enable_thinking"] {
        variables.entry(toggle).or_insert(thinks.into());
    }
}
