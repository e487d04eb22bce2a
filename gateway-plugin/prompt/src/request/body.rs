//! [`Body`] locates the request fields that routing needs, for every supported API.
//!
//! Invalid values are treated as missing, because validation is the engine's job. The engines' native APIs are defined
//! by `GenerateReqInput` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/managers/io_struct.py) and
//! `GenerateRequest` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/scale_out/token_in_token_out/protocol.py).

use std::borrow::Cow;

use super::Api;
use super::json::Json;

/// The most output sequences that are counted for one request.
const SEQUENCES_MAX: u32 = 1024;

/// Tool types that the client executes, in the
/// [OpenAI](https://platform.openai.com/docs/api-reference/responses/create) and
/// [Anthropic](https://docs.anthropic.com/en/docs/agents-and-tools/tool-use/overview) APIs. These are prefixes, because
/// Anthropic appends a date to the type.
const CLIENT_TOOLS: [&str; 9] = [
    "function",
    "custom",
    "namespace",
    "local_shell",
    "apply_patch",
    "computer",
    "bash_",
    "text_editor_",
    "memory_",
];

/// Defines a struct whose fields are the members of a JSON object with the same names.
macro_rules! fields {
    ($(#[$doc:meta])* struct $name:ident { $($field:ident),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub(super) struct $name<'a> {
            $(pub(super) $field: Json<'a>,)*
            /// Whether the object's closing brace was found. A truncated body has none.
            pub(super) is_complete: bool,
            /// Whether the gateway has set `cache_salt`, and the client has not.
            pub(super) has_only_tenant_salt: bool,
        }

        impl<'a> $name<'a> {
            pub(super) fn read(body: Json<'a>) -> Self {
                let mut members = body.members();
                let [$($field),*] = members.select(&[$(stringify!($field)),*]);
                Self { $($field,)* is_complete: members.is_closed(), has_only_tenant_salt: false }
            }
        }
    };
}

fields! {
    /// The top-level fields of a request. They can appear in any order, so all are located before hashing starts.
    struct Body {
        model, stream, user, metadata, priority, prompt_cache_key, previous_response_id, store,
        // Fields that cause side effects.
        background, mcp_servers, conversation, session_params,
        // The prompt.
        messages, input, prompt, text, input_ids, token_ids,
        // Fields that are rendered before the conversation.
        chat_template, chat_template_kwargs, documents, tools, system, instructions,
        // Media in the native APIs.
        image_data, video_data, audio_data, content_parts, features,
        // Fields that partition the prefix cache.
        cache_salt, extra_key, lora_path,
        // Fields that change how the prompt ends.
        continue_final_message, add_generation_prompt, echo, truncate_prompt_tokens,
        // Fields that affect the output size.
        max_tokens, max_completion_tokens, max_output_tokens, n, best_of, sampling_params, stop, include_reasoning,
    }
}

impl<'a> Body<'a> {
    /// Locates the fields in `json`, and discards those that belong to other APIs than `api`. Engines ignore such
    /// fields, so they must affect neither the load estimate nor the prompt hash.
    pub(super) fn parse(api: Api, json: Json<'a>) -> Self {
        let mut body = Self::read(json);
        let missing = Json::default();

        if !matches!(api, Api::Chat | Api::Completions) {
            body.n = missing;
            body.best_of = missing;
        }

        if api != Api::Chat {
            body.max_completion_tokens = missing;
        }
        if api == Api::Responses {
            body.max_tokens = missing;
        } else {
            body.max_output_tokens = missing;
        }

        if !matches!(api, Api::SglangGenerate | Api::VllmGenerate) {
            body.image_data = missing;
            body.video_data = missing;
            body.audio_data = missing;
            body.sampling_params = missing;
        }

        body
    }

    /// Returns the field that holds the conversation or the prompts.
    pub(super) fn content(&self, api: Api) -> Json<'a> {
        match api {
            Api::Chat | Api::Messages => self.messages,
            Api::Responses => self.input,
            Api::Completions => self.prompt,
            Api::SglangGenerate => self.input_ids.or(self.text),
            Api::VllmGenerate => self.token_ids,
        }
    }

    /// Returns the ID of the stored response that the request continues.
    pub(super) fn previous_response(&self, api: Api) -> Option<Cow<'a, str>> {
        if api != Api::Responses {
            return None;
        }
        self.previous_response_id.string()
    }

    /// Returns whether the request is safe to retry, because it has no side effects on the server. Unknown tool types
    /// are assumed to have side effects.
    pub(super) fn is_repeatable(&self, api: Api) -> bool {
        if self.appends_to_history(api) {
            return false;
        }

        // The other APIs support only function tools, which the client executes.
        if !matches!(api, Api::Responses | Api::Messages) {
            return true;
        }

        self.background.flag() != Some(true)
            && self.mcp_servers.is_empty()
            && self
                .tools
                .records(["type"])
                .all(|(_, [tool_type])| is_client_tool(tool_type))
    }

    /// Returns whether the server adds this turn to a history that it stores: a Responses API conversation, or an SGLang
    /// session. A retry could add the turn twice.
    fn appends_to_history(&self, api: Api) -> bool {
        let has_conversation = api == Api::Responses && !self.conversation.is_missing();
        has_conversation || !self.session_params.is_empty()
    }

    /// Returns whether vLLM is asked to leave the model's reasoning out of the response.
    pub(super) fn hides_reasoning(&self) -> bool {
        self.include_reasoning.flag() == Some(false)
    }

    /// Returns the end user's ID.
    pub(super) fn user(&self, api: Api) -> Option<Cow<'a, str>> {
        if api == Api::Messages {
            let [user_id] = self.metadata.fields(["user_id"]);
            return user_id.or(self.user).string();
        }
        self.user.string()
    }

    /// Returns the output token limit per sequence, or 0 if the request sets none.
    pub(super) fn output_tokens(&self) -> u64 {
        let [sglang_limit, vllm_limit] = self.sampling(["max_new_tokens", "max_tokens"]);

        // `max_completion_tokens` replaces the deprecated `max_tokens`:
        // https://platform.openai.com/docs/api-reference/chat/create
        let limits = [
            self.max_completion_tokens,
            self.max_output_tokens,
            self.max_tokens,
            sglang_limit,
            vllm_limit,
        ];
        limits.into_iter().find_map(Json::number).unwrap_or(0.0) as u64
    }

    /// Returns how many sequences the engine generates for a batch of `prompts` prompts.
    pub(super) fn sequences(&self, prompts: usize) -> u32 {
        let [native_n] = self.sampling(["n"]);
        let counts = [self.n, self.best_of, native_n].into_iter();
        let samples = counts.filter_map(Json::number).fold(1.0, f64::max);
        ((samples * prompts as f64) as u32).clamp(1, SEQUENCES_MAX)
    }

    /// Returns the given sampling parameters of a native API. A batch uses the parameters of its first prompt.
    fn sampling<const N: usize>(&self, names: [&str; N]) -> [Json<'a>; N] {
        self.sampling_params.first().fields(names)
    }
}

/// Returns whether the client executes tools of this type. A tool without a type is a plain function.
fn is_client_tool(tool_type: Json<'_>) -> bool {
    let Some(name) = tool_type.string() else {
        return true;
    };
    CLIENT_TOOLS.iter().any(|prefix| name.starts_with(prefix))
}
