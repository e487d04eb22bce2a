//! Paths that clients can use.
//!
//! The gateway forwards inference, tokenizer and information paths. It does not forward paths that administer an engine
//! (sleep, weights, adapters, profiling), unless the operator allows them.
//!
//! Not here: routes for operators (`admin`).

use percent_encoding::percent_decode_str;

use covey::request::Api;

/// Paths outside of `/v1/` that vLLM and SGLang serve to clients, besides those of [`Api`]. `/server_info` and `/get_server_info` are omitted, because
/// SGLang's response contains its API keys.
const FORWARDED: [&str; 18] = [
    "/classify",
    "/detokenize",
    "/embed",
    "/encode",
    "/get_model_info",
    "/invocations",
    "/load",
    "/model_info",
    "/pooling",
    "/rerank",
    "/score",
    "/tokenize",
    "/tokenizer_info",
    "/v2/embed",
    "/v2/models",
    "/v2/rerank",
    "/version",
    "/vertex_generate",
];
/// Prefixes of the paths under `/v1/` that change an engine.
const ADMINISTRATIVE: [&str; 2] = ["/v1/load_lora_adapter", "/v1/unload_lora_adapter"];

/// Paths with which vLLM and SGLang reset their prefix caches.
const RESETS: [&str; 2] = ["/reset_prefix_cache", "/flush_cache"];
/// Path of the list of models.
const MODELS: &str = "/v1/models";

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
    /// Sends the request to all workers of a pool, because it resets their caches.
    Reset,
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
    // Engines decode paths, so a rule for the encoded text could be evaded.
    let decoded = percent_decode_str(without_slash(path)).decode_utf8_lossy();
    let path = &*decoded;
    match path {
        "/healthz" | "/health" | "/ping" => return Route::Healthz,
        "/readyz" => return Route::Readyz,
        _ => {}
    }
    if let Some(api) = Api::ALL.into_iter().find(|api| api.path() == path) {
        return Route::Forward(Some(api));
    }
    let lowercase = path.to_ascii_lowercase();
    let is_administrative = ADMINISTRATIVE
        .iter()
        .any(|prefix| lowercase.starts_with(prefix));
    let is_inference =
        path.starts_with("/v1/") && !is_administrative || FORWARDED.binary_search(&path).is_ok();
    if is_plain(path) && (is_inference || allowed.iter().any(|allowed| allowed == path)) {
        match path.strip_prefix(MODELS) {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => Route::Models,
            _ if RESETS.contains(&path) => Route::Reset,
            _ => Route::Forward(None),
        }
    } else {
        Route::Rejected
    }
}

/// Returns the ID in the path of one model. It can contain slashes.
pub(crate) fn model_id(path: &str) -> Option<String> {
    let decoded = percent_decode_str(without_slash(path)).decode_utf8_lossy();
    Some(decoded.strip_prefix(MODELS)?.strip_prefix('/')?.to_owned())
}

/// Returns whether engines, and proxies in front of them, cannot read a decoded path as another one.
fn is_plain(path: &str) -> bool {
    // In Python's patterns, `$` also matches before a final newline. Proxies can decode again, or treat the others as separators.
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
    let rest = path
        .strip_prefix(Api::Responses.path())?
        .strip_prefix('/')?;
    let id = rest.split('/').next().filter(|id| !id.is_empty())?;
    Some(percent_decode_str(id).decode_utf8_lossy().into_owned())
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
        assert!(FORWARDED.is_sorted());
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
            "/v1",
        ];
        for path in rejected {
            assert_eq!(of(path, &[]), Route::Rejected, "{path}");
        }
        assert_eq!(
            of("/flush_cache", &["/flush_cache".to_owned()]),
            Route::Reset
        );
        for path in ["/v1/models/org/name", "/v1/models/org%2Fname"] {
            assert_eq!(
                (of(path, &[]), model_id(path).as_deref()),
                (Route::Models, Some("org/name"))
            );
        }
        assert_eq!(
            response_id("/v1/responses/resp_1/cancel").as_deref(),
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
