//! [`Body`]: the fields of a request body that routing needs, in all APIs.
//!
//! Invalid values count as missing, because the engine decides whether it accepts them. The native APIs are defined by
//! `GenerateReqInput` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/managers/io_struct.py) and by
//! `GenerateRequest` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/scale_out/token_in_token_out/protocol.py).

use std::borrow::Cow;

use super::Api;
use super::json::Json;

/// Maximum number of sequences that one request counts as.
const SEQUENCES_MAX: u32 = 1024;

/// Starts of the types of tools that the client runs, in the APIs of
/// [OpenAI](https://platform.openai.com/docs/api-reference/responses/create) and of
/// [Anthropic](https://docs.anthropic.com/en/docs/agents-and-tools/tool-use/overview), which appends a date.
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
            /// Whether the object has its end.
            pub(super) is_complete: bool,
        }

        impl<'a> $name<'a> {
            pub(super) fn read(body: Json<'a>) -> Self {
                let mut members = body.members();
                let [$($field),*] = members.select(&[$(stringify!($field)),*]);
                Self { $($field,)* is_complete: members.is_closed() }
            }
        }
    };
}

fields! {
    /// The values of a body's members. They can come in any order, so all are located before the prompt is hashed.
    struct Body {
        model, stream, user, metadata, priority, prompt_cache_key, previous_response_id, store,
        // Effects outside the response.
        background, mcp_servers,
        // The prompt.
        messages, input, prompt, text, input_ids, token_ids,
        // The parts before a conversation.
        chat_template, chat_template_kwargs, documents, tools, system, instructions,
        // Media of the native APIs.
        image_data, video_data, audio_data, content_parts, features,
        // Separate caches.
        cache_salt, extra_key, lora_path,
        // The end of the prompt.
        continue_final_message, add_generation_prompt, echo, truncate_prompt_tokens,
        // The size of the output.
        max_tokens, max_completion_tokens, max_output_tokens, n, best_of, sampling_params, stop, include_reasoning,
    }
}

impl<'a> Body<'a> {
    /// Reads a body without the fields of other APIs. Engines ignore those, so they must cause neither load nor
    /// coverage.
    pub(super) fn of(api: Api, json: Json<'a>) -> Self {
        let mut body = Self::read(json);
        if !matches!(api, Api::Chat | Api::Completions) {
            [body.n, body.best_of] = Default::default();
        }
        if api != Api::Chat {
            body.max_completion_tokens = Json::default();
        }
        if api == Api::Responses {
            body.max_tokens = Json::default();
        } else {
            body.max_output_tokens = Json::default();
        }
        if !matches!(api, Api::SglangGenerate | Api::VllmGenerate) {
            [
                body.image_data,
                body.video_data,
                body.audio_data,
                body.sampling_params,
            ] = Default::default();
        }
        body
    }

    /// Returns the field with the conversation or the prompts.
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
        let id = self.previous_response_id.string();
        id.filter(|_| api == Api::Responses)
    }

    /// Returns whether the request has no effect besides its response. A tool of an unknown type may have one.
    pub(super) fn is_repeatable(&self, api: Api) -> bool {
        // The other APIs have only functions.
        if !matches!(api, Api::Responses | Api::Messages) {
            return true;
        }
        let is_run_by_client = |(_, [kind]): (_, [Json<'_>; 1])| {
            let is_known = |kind: Cow<'_, str>| CLIENT_TOOLS.iter().any(|it| kind.starts_with(it));
            kind.string().is_none_or(is_known)
        };
        self.background.flag() != Some(true)
            && self.mcp_servers.is_empty()
            && self.tools.records(["type"]).all(is_run_by_client)
    }

    /// Returns whether vLLM is asked to leave the model's reasoning out of the response.
    pub(super) fn hides_reasoning(&self) -> bool {
        self.include_reasoning.flag() == Some(false)
    }

    /// Returns the ID of the user.
    pub(super) fn user(&self, api: Api) -> Option<Cow<'a, str>> {
        if api == Api::Messages {
            let [user_id] = self.metadata.fields(["user_id"]);
            return user_id.or(self.user).string();
        }
        self.user.string()
    }

    /// Returns the maximum number of output tokens of a sequence; 0 if there is none.
    pub(super) fn output_tokens(&self) -> u64 {
        let [of_sglang, of_vllm] = self.sampling(["max_new_tokens", "max_tokens"]);
        // `max_completion_tokens` replaces the deprecated `max_tokens`:
        // https://platform.openai.com/docs/api-reference/chat/create
        let limits = [
            self.max_completion_tokens,
            self.max_output_tokens,
            self.max_tokens,
            of_sglang,
            of_vllm,
        ];
        limits.into_iter().find_map(Json::number).unwrap_or(0.0) as u64
    }

    /// Returns the number of sequences that the engine generates for a number of prompts.
    pub(super) fn sequences(&self, prompts: usize) -> u32 {
        let [native] = self.sampling(["n"]);
        let counts = [self.n, self.best_of, native].into_iter();
        let samples = counts.filter_map(Json::number).fold(1.0, f64::max);
        ((samples * prompts as f64) as u32).clamp(1, SEQUENCES_MAX)
    }

    /// Returns sampling parameters of a native API. In a batch, the first prompt stands for all.
    fn sampling<const N: usize>(&self, names: [&str; N]) -> [Json<'a>; N] {
        self.sampling_params.first().fields(names)
    }
}
