//! Paths that clients can use.
//!
//! The gateway forwards the listed paths for inference, tokenizers and information, and those that the operator allows.
//! It compares them after decoding, as engines do.

use std::borrow::Cow;

use covey::{Api, Work};
use percent_encoding::percent_decode_str;

/// What the gateway knows about a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) api: Option<Api>,
    pub(crate) work: Work,
    pub(crate) salt: Salt,
    /// Whether its body is a multipart form instead of JSON.
    pub(crate) is_form: bool,
    /// Whether its body can name a stored response.
    pub(crate) can_continue: bool,
}

/// Whether engines read the field `cache_salt` at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Salt {
    Read,
    ReadByVllm,
    Ignored,
}

impl Endpoint {
    /// Returns the properties of a request path. One that is not listed counts as administrative.
    pub(crate) fn of(path: &str) -> Self {
        Self::listed(&decoded(path)).unwrap_or(Self::new(Work::Administration, Salt::Ignored))
    }

    const fn new(work: Work, salt: Salt) -> Self {
        Self {
            api: None,
            work,
            salt,
            is_form: false,
            can_continue: false,
        }
    }

    /// The paths that vLLM 0.32 and SGLang 0.5.23 serve to clients, and those of OpenAI's API without shared state.
    /// `/server_info` and `/get_server_info` are omitted, because SGLang's response contains its API keys.
    fn listed(path: &str) -> Option<Self> {
        let information = Self::new(Work::Information, Salt::Ignored);
        let generation = Self::new(Work::Generation, Salt::Ignored);
        if let Some(api) = Api::ALL.into_iter().find(|api| api.path() == path) {
            return Some(Self {
                api: Some(api),
                salt: if api == Api::Messages {
                    Salt::ReadByVllm
                } else {
                    Salt::Read
                },
                can_continue: api == Api::Responses,
                ..generation
            });
        }
        Some(match path {
            "/v1/chat/completions/batch"
            | "/v1/realtime"
            | "/v1/audio/speech"
            | "/v1/images/generations"
            | "/vertex_generate"
            | "/cohere/v2/chat" => generation,
            "/v1/audio/transcriptions" | "/v1/audio/translations" | "/v1/images/edits" => Self {
                is_form: true,
                ..generation
            },
            // `/invocations` selects an API by the fields of the body.
            "/v1/responses/compact" | "/invocations" => Self {
                can_continue: true,
                ..generation
            },
            "/v1/embeddings" | "/v1/classify" | "/v1/score" | "/v1/rerank" | "/v2/rerank"
            | "/classify" | "/score" | "/rerank" | "/pooling" => {
                Self::new(Work::Computation, Salt::ReadByVllm)
            }
            "/embed"
            | "/v2/embed"
            | "/encode"
            | "/generative_scoring"
            | "/v1/decisions"
            | "/v1/systemone"
            | "/v1/moderations" => Self::new(Work::Computation, Salt::Ignored),
            "/v1/responses/render" | "/v1/responses/input_tokens" => Self {
                can_continue: true,
                ..information
            },
            "/tokenize"
            | "/detokenize"
            | "/v1/tokenize"
            | "/v1/detokenize"
            | "/tokenizer_info"
            | "/v1/messages/count_tokens"
            | "/v1/messages/render"
            | "/v1/chat/completions/render"
            | "/v1/chat/completions/derender"
            | "/v1/completions/render"
            | "/v1/completions/derender"
            | "/get_model_info"
            | "/model_info"
            | "/v2/models"
            | "/load"
            | "/v1/loads"
            | "/version"
            | MODELS => information,
            _ if is_plain(path)
                && (path.starts_with(MODEL_PREFIX) || stored_response(path).is_some()) =>
            {
                information
            }
            _ => return None,
        })
    }
}

/// A command of vLLM or SGLang that concerns all engines of a model, or a request at any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// Whether it empties their caches.
    pub(crate) is_reset: bool,
    /// Whether it would harm the engines of another model.
    pub(crate) needs_model: bool,
}

impl Command {
    fn of(path: &str) -> Option<Self> {
        let (is_reset, needs_model) = match path {
            "/reset_prefix_cache" | "/flush_cache" => (true, false),
            "/update_weights_from_disk" => (true, true),
            "/v1/load_lora_adapter"
            | "/v1/unload_lora_adapter"
            | "/load_lora_adapter"
            | "/unload_lora_adapter" => (false, true),
            "/abort_request"
            | "/abort_requests"
            | "/pause"
            | "/resume"
            | "/pause_generation"
            | "/continue_generation"
            | "/sleep"
            | "/wake_up"
            | "/release_memory_occupation"
            | "/resume_memory_occupation"
            | "/reset_mm_cache"
            | "/reset_encoder_cache" => (false, false),
            _ => return None,
        };
        Some(Self {
            is_reset,
            needs_model,
        })
    }
}

/// Path of the list of models.
const MODELS: &str = "/v1/models";
const MODEL_PREFIX: &str = "/v1/models/";

/// Handling of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// States that the process is alive.
    Healthz,
    /// States whether the gateway can take requests.
    Readyz,
    /// Forwards the request, and reads its prompt if it is one of these APIs.
    Forward(Option<Api>),
    /// Answers with the models of all workers.
    Models,
    /// Sends the request to all workers of a pool.
    Command(Command),
    /// Rejects the request.
    Rejected,
}

impl Route {
    /// Returns the API of a request that generates text.
    pub(crate) const fn api(self) -> Option<Api> {
        if let Self::Forward(api) = self {
            api
        } else {
            None
        }
    }
}

/// Returns the handling of a request path. `allowed` contains the operator's additional paths.
pub(crate) fn of(path: &str, allowed: &[String]) -> Route {
    let path = &*decoded(path);
    let is_allowed = || is_plain(path) && allowed.iter().any(|allowed| allowed == path);
    match (path, Endpoint::listed(path)) {
        ("/healthz" | "/health" | "/ping", _) => Route::Healthz,
        ("/readyz", _) => Route::Readyz,
        (_, Some(_)) if path == MODELS || path.starts_with(MODEL_PREFIX) => Route::Models,
        (_, Some(endpoint)) => Route::Forward(endpoint.api),
        (_, None) if !is_allowed() => Route::Rejected,
        (_, None) => Command::of(path).map_or(Route::Forward(None), Route::Command),
    }
}

/// Returns the ID in the path of one model. It can contain slashes.
pub(crate) fn model_id(path: &str) -> Option<String> {
    decoded(path).strip_prefix(MODEL_PREFIX).map(str::to_owned)
}

/// Engines decode paths, so a rule for the encoded text could be evaded.
fn decoded(path: &str) -> Cow<'_, str> {
    percent_decode_str(without_slash(path)).decode_utf8_lossy()
}

/// Returns whether engines, and proxies in front of them, cannot read a decoded path as another one.
fn is_plain(path: &str) -> bool {
    // In Python's patterns, `$` also matches before a final newline. Proxies can decode again, or treat the others as
    // separators.
    let is_ambiguous = |c: char| {
        c.is_control()
            || matches!(
                c,
                '%' | '\\' | '?' | '#' | ';' | char::REPLACEMENT_CHARACTER
            )
    };
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && part.trim() == part;
    !path.contains(is_ambiguous) && path.split('/').skip(1).all(is_name)
}

/// Returns the ID in a path of a stored response, such as `/v1/responses/ID/cancel`.
pub(crate) fn response_id(path: &str) -> Option<String> {
    let path = decoded(path);
    let is_other_path = Endpoint::listed(&path).is_none_or(|endpoint| endpoint.can_continue);
    stored_response(&path)
        .filter(|_| !is_other_path)
        .map(str::to_owned)
}

fn stored_response(decoded: &str) -> Option<&str> {
    let rest = decoded.strip_prefix("/v1/responses/")?;
    let (id, action) = rest.split_once('/').unwrap_or((rest, "cancel"));
    matches!(action, "cancel" | "input_items").then_some(id)
}

/// Removes slashes at the end. Engines answer them with a redirect to their own address.
pub(crate) fn without_slash(path: &str) -> &str {
    path.trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inference_paths_are_forwarded_and_administrative_ones_are_not() {
        let forwarded = [
            "/v1/responses/resp_1",
            "/v1/responses/resp_1/cancel",
            "/v1/messages/count_tokens",
            "/v1/embeddings",
            "/v1/rerank",
            "/score",
            "/tokenize",
            "/version",
            "/load",
            "/v1/embeddings/",
        ];
        for path in forwarded {
            assert_eq!(of(path, &[]), Route::Forward(None), "{path}");
        }
        let rejected = [
            "/",
            "",
            "/sleep",
            "/flush_cache",
            "/v1/load_lora_adapter",
            "/v1/load_lora_adapter/",
            "/v1/%6coad_lora_adapter",
            "/v1/../sleep",
            "/v1/%2e%2e/sleep",
            "/v1//load_lora_adapter",
            "/v1/./load_lora_adapter",
            "/metrics",
            "/v1/an_endpoint_of_a_later_engine",
            "/v1/responses/resp_1/other",
            "/v1",
        ];
        for path in rejected {
            assert_eq!(of(path, &[]), Route::Rejected, "{path}");
        }
        assert_eq!(
            of("/flush_cache", &["/flush_cache".to_owned()]),
            Route::Command(Command {
                is_reset: true,
                needs_model: false
            })
        );
        for path in ["/v1/models/org/name", "/v1/models/org%2Fname"] {
            assert_eq!(
                (of(path, &[]), model_id(path).as_deref()),
                (Route::Models, Some("org/name"))
            );
        }
        assert_eq!(
            response_id("/v1/%72esponses/resp_1%2Fcancel").as_deref(),
            Some("resp_1")
        );
        assert_eq!(
            (
                response_id("/v1/responses"),
                response_id("/v1/responses/"),
                response_id("/v1/models/a")
            ),
            (None, None, None)
        );
        assert_eq!(
            of("/v1/chat/completions/", &[]),
            Route::Forward(Some(Api::Chat))
        );
        assert_eq!(of("/generate", &[]).api(), Some(Api::SglangGenerate));
        assert_eq!(
            of("/inference/v1/generate", &[]).api(),
            Some(Api::VllmGenerate)
        );
    }
}
