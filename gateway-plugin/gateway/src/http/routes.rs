//! The route table: which paths clients may use, and how each is handled.
//!
//! The gateway forwards an allowlist of inference, tokenizer and information endpoints, plus the operator's
//! `allow_paths`. Paths are matched after percent-decoding, as engines do.
//!
//! A *stored response* is one that an engine keeps for the Responses API, so that later requests can fetch or continue
//! it.

use std::borrow::Cow;

use covey::{Api, Work};
use percent_encoding::percent_decode_str;

/// What the gateway knows about a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The text generation API, if the gateway can parse this endpoint's prompts.
    pub(crate) api: Option<Api>,
    pub(crate) work: Work,
    /// Whether the body is a multipart form rather than JSON.
    pub(crate) is_form: bool,
    /// Whether the body can refer to a stored response.
    pub(crate) can_continue: bool,
}

impl Endpoint {
    /// Looks up a request path. Unlisted paths are treated as administrative.
    pub(crate) fn from_path(path: &str) -> Self {
        Self::from_known_path(&decoded(path)).unwrap_or(Self::new(Work::Administration))
    }

    const fn new(work: Work) -> Self {
        Self {
            api: None,
            work,
            is_form: false,
            can_continue: false,
        }
    }

    /// Looks up a decoded path in the allowlist: the client endpoints of vLLM 0.32 and SGLang 0.5.23, and the OpenAI
    /// endpoints that have no shared state.
    ///
    /// `/server_info` and `/get_server_info` are deliberately omitted, because SGLang reveals its API keys there.
    fn from_known_path(path: &str) -> Option<Self> {
        let info_endpoint = Self::new(Work::Information);
        let generation = Self::new(Work::Generation);

        if let Some(api) = Api::ALL.into_iter().find(|api| api.path() == path) {
            return Some(Self {
                api: Some(api),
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
            "/v1/embeddings"
            | "/v1/classify"
            | "/v1/score"
            | "/v1/rerank"
            | "/v2/rerank"
            | "/classify"
            | "/score"
            | "/rerank"
            | "/pooling"
            | "/embed"
            | "/v2/embed"
            | "/encode"
            | "/generative_scoring"
            | "/v1/decisions"
            | "/v1/systemone"
            | "/v1/moderations" => Self::new(Work::Computation),
            "/v1/responses/render" | "/v1/responses/input_tokens" => Self {
                can_continue: true,
                ..info_endpoint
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
            | MODELS => info_endpoint,
            _ if is_canonical(path)
                && (path.starts_with(MODEL_PREFIX) || stored_response(path).is_some()) =>
            {
                info_endpoint
            }
            _ => return None,
        })
    }
}

/// A vLLM or SGLang admin command that must be broadcast, because it concerns all engines of a model or a request that
/// could be on any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// Whether the command clears the engines' prefix caches.
    pub(crate) is_reset: bool,
    /// Whether the command would harm engines that serve a different model.
    pub(crate) needs_model: bool,
}

impl Command {
    /// Returns the command at a decoded path, if there is one.
    fn from_path(path: &str) -> Option<Self> {
        match path {
            "/reset_prefix_cache" | "/flush_cache" => Some(Self {
                is_reset: true,
                needs_model: false,
            }),
            "/update_weights_from_disk" => Some(Self {
                is_reset: true,
                needs_model: true,
            }),
            "/v1/load_lora_adapter"
            | "/v1/unload_lora_adapter"
            | "/load_lora_adapter"
            | "/unload_lora_adapter" => Some(Self {
                is_reset: false,
                needs_model: true,
            }),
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
            | "/reset_encoder_cache" => Some(Self {
                is_reset: false,
                needs_model: false,
            }),
            _ => None,
        }
    }
}

/// Path of the model list.
const MODELS: &str = "/v1/models";
const MODEL_PREFIX: &str = "/v1/models/";

/// How the gateway handles a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The liveness probe.
    Healthz,
    /// The readiness probe.
    Readyz,
    /// Forwards the request to a worker, parsing its prompt if the API is known.
    Forward(Option<Api>),
    /// Responds with the models of all workers.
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

/// Returns the route for a request path. `allowed` is the `allow_paths` setting.
pub(crate) fn resolve(path: &str, allowed: &[String]) -> Route {
    let path = &*decoded(path);
    let is_allowed = || is_canonical(path) && allowed.iter().any(|allowed| allowed == path);

    match (path, Endpoint::from_known_path(path)) {
        ("/healthz" | "/health" | "/ping", _) => Route::Healthz,
        ("/readyz", _) => Route::Readyz,
        (_, Some(_)) if path == MODELS || path.starts_with(MODEL_PREFIX) => Route::Models,
        (_, Some(endpoint)) => Route::Forward(endpoint.api),
        (_, None) if !is_allowed() => Route::Rejected,
        (_, None) => Command::from_path(path).map_or(Route::Forward(None), Route::Command),
    }
}

/// Returns the ID in `/v1/models/ID`, which may contain slashes.
pub(crate) fn model_id(path: &str) -> Option<String> {
    decoded(path).strip_prefix(MODEL_PREFIX).map(str::to_owned)
}

/// Percent-decodes a path, as engines do. Rules that matched the encoded form could be bypassed.
pub(crate) fn decoded(path: &str) -> Cow<'_, str> {
    percent_decode_str(without_slash(path)).decode_utf8_lossy()
}

/// Returns whether a decoded path is canonical, so that no engine or proxy can interpret it as a different one.
fn is_canonical(path: &str) -> bool {
    // In Python regexes, `$` also matches before a trailing newline. Proxies may decode `%` a second time, or treat the
    // other characters as separators.
    let is_ambiguous = |c: char| {
        c.is_control()
            || matches!(
                c,
                '%' | '\\' | '?' | '#' | ';' | char::REPLACEMENT_CHARACTER
            )
    };
    let is_normal_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && segment.trim() == segment;

    !path.contains(is_ambiguous) && path.split('/').skip(1).all(is_normal_segment)
}

/// Returns the stored response's ID in a path such as `/v1/responses/ID/cancel`.
pub(crate) fn response_id(path: &str) -> Option<String> {
    let path = decoded(path);
    // Endpoints such as `/v1/responses/compact` have the same shape, but their last segment is not an ID.
    if Endpoint::from_known_path(&path)?.can_continue {
        return None;
    }
    stored_response(&path).map(str::to_owned)
}

/// Matches `/v1/responses/ID`, optionally followed by `/cancel` or `/input_items`, and returns the ID.
fn stored_response(decoded: &str) -> Option<&str> {
    let rest = decoded.strip_prefix("/v1/responses/")?;
    match rest.split_once('/') {
        None => Some(rest),
        Some((id, "cancel" | "input_items")) => Some(id),
        Some(_) => None,
    }
}

/// Strips trailing slashes, which would make an engine redirect the client to the engine's address.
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
            assert_eq!(resolve(path, &[]), Route::Forward(None), "{path}");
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
            assert_eq!(resolve(path, &[]), Route::Rejected, "{path}");
        }
        assert_eq!(
            resolve("/flush_cache", &["/flush_cache".to_owned()]),
            Route::Command(Command {
                is_reset: true,
                needs_model: false
            })
        );
        for path in ["/v1/models/org/name", "/v1/models/org%2Fname"] {
            assert_eq!(
                (resolve(path, &[]), model_id(path).as_deref()),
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
            resolve("/v1/chat/completions/", &[]),
            Route::Forward(Some(Api::Chat))
        );
        assert_eq!(resolve("/generate", &[]).api(), Some(Api::SglangGenerate));
        assert_eq!(
            resolve("/inference/v1/generate", &[]).api(),
            Some(Api::VllmGenerate)
        );
    }
}
