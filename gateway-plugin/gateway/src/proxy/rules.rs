//! [`Rules`]: what a client cannot decide about its request, and the edits that enforce that.
//!
//! | if | a client cannot |
//! |---|---|
//! | there are API keys | claim more than its key's priority, or use the ID of another request or response against it |
//! | its key is isolated | reach the cache of other keys |
//! | `engines.allow_transfer_fields` is off | name a host from which an engine fetches KV blocks, or replace the prompt |
//!
//! If a rule needs a body that the gateway cannot read, the request is rejected. But a gateway with neither keys nor
//! prefill workers forwards it, because its clients are one tenant.
//! The names are those of vLLM 0.32 and SGLang 0.5.23.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use covey::{Api, Work};
use covey_prompt::{Edit, EngineDialect, Object};
use covey_router::engine::EngineKind;
use memchr::memmem::find;

use crate::config::ApiKey;
use crate::http::fault::Fault;
use crate::http::headers::{PRIORITY, REQUEST_ID};
use crate::http::routes::{Endpoint, Salt};

/// Fields with which a request describes a transfer between engines.
const TRANSFER_FIELDS: [&str; 13] = [
    "kv_transfer_params",
    "ec_transfer_params",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "disagg_prefill_dp_rank",
    "decode_tp_size",
    "encoder_urls",
    "need_wait_for_mm_inputs",
    "num_items_assigned",
    "http_worker_ipc",
    // TensorRT-LLM.
    "disaggregated_params",
];
/// Fields with which TensorRT-LLM passes the tokens of a chat to a decode worker. They replace the messages.
const CHAT_TRANSFER_FIELDS: [&str; 2] = ["prompt_token_ids", "prompt_token_ids_b64"];
/// Headers that describe a transfer: those of llm-d's sidecar, and those with which SGLang [replaces
/// fields](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/request_headers.py).
const TRANSFER_HEADERS: [&str; 9] = [
    "x-prefiller-host-port",
    "x-prefiller-url",
    "x-encoder-hosts-ports",
    "x-kv-cache-source-host-port",
    "x-data-parallel-host-port",
    "x-override-bootstrap-host",
    "x-override-bootstrap-port",
    "x-override-bootstrap-room",
    "x-override-disagg-prefill-dp-rank",
];
/// Headers with which SGLang replaces the fields `rid` and `priority`.
static KEY_HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("x-override-rid"),
    HeaderName::from_static("x-override-priority"),
];
/// Objects whose members engines treat as fields of the request, each as its path.
const NESTED: [&[&str]; 3] = [
    &["vllm_xargs"],
    &["sampling_params", "extra_args"],
    &["parameters"],
];

/// The rules for one request.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    pub(crate) endpoint: Endpoint,
    pub(crate) key: Option<Arc<ApiKey>>,
    /// Whether there are other keys.
    pub(crate) has_several_keys: bool,
    /// Whether the fields and headers for transfers are removed.
    pub(crate) removes_transfers: bool,
    pub(crate) has_prefill_workers: bool,
}

/// The result of the rules for a body.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    pub(crate) edit: Option<Edit>,
    /// Whether the body claims a priority.
    pub(crate) has_priority: bool,
    /// The stored response that the body continues.
    pub(crate) previous_response: Option<String>,
}

impl Rules {
    /// Removes or limits the headers that a client must not choose.
    pub(crate) fn edit_headers(&self, headers: &mut HeaderMap) {
        if self.removes_transfers {
            for name in transfer_headers(headers) {
                // `remove` parses and hashes the name, which costs more than this search.
                if headers.keys().any(|key| key.as_str() == name) {
                    headers.remove(name);
                }
            }
        }
        let Some(key) = &self.key else { return };
        for name in &KEY_HEADERS {
            headers.remove(name);
        }
        if self.endpoint.is_form {
            // If a client leaves, vLLM aborts all transcriptions with the ID of its request.
            headers.remove(REQUEST_ID);
        }
        if headers.contains_key(PRIORITY) {
            let claimed = crate::http::headers::priority(headers);
            let allowed = claimed.map_or(key.priority, |claimed| claimed.max(key.priority));
            headers.insert(PRIORITY, allowed.into());
        }
    }

    /// Returns whether a body with this start must be readable, because it could evade a rule otherwise.
    pub(crate) fn needs_body(&self, start: &[u8]) -> bool {
        let Endpoint {
            work,
            is_form,
            can_continue,
            ..
        } = self.endpoint;
        let can_transfer = match work {
            Work::Generation | Work::Computation => !is_form,
            Work::Administration => may_be_json(start),
            Work::Information => false,
        };
        self.salt().is_some()
            || self.limits_models() && !is_form && !start.is_empty()
            || (self.key.is_some() && can_continue)
            || (self.has_several_keys && work != Work::Information && may_be_json(start))
            || (self.removes_transfers && self.key.is_some() && can_transfer)
            || (self.has_prefill_workers && work == Work::Generation && !is_form)
    }

    /// Returns whether the body is a form that must be searched for a transfer.
    pub(crate) fn needs_form(&self) -> bool {
        self.endpoint.is_form
            && self.removes_transfers
            && (self.key.is_some() || self.has_prefill_workers)
    }

    /// Checks a complete body that is not compressed. `object` has its members, if it is a JSON object.
    ///
    /// # Errors
    /// [`Fault::BodyUnreadable`] or [`Fault::ForbiddenField`] if it cannot be edited as needed.
    pub(crate) fn check(&self, body: &[u8], object: Option<&Object<'_>>) -> Result<Checked, Fault> {
        if (self.key.is_none() && !self.removes_transfers) || body.is_empty() {
            return Ok(Checked::default());
        }
        if self.removes_transfers && self.endpoint.is_form && form_may_transfer(body) {
            return Err(Fault::ForbiddenField);
        }
        // The gateway reads the first model of a form, and engines the last one.
        if self.limits_models()
            && self.endpoint.is_form
            && covey_prompt::may_name_several_models(body)
        {
            return Err(Fault::BodyUnreadable);
        }
        let Some(object) = object else {
            return if self.needs_body(body) {
                Err(Fault::BodyUnreadable)
            } else {
                Ok(Checked::default())
            };
        };
        // SGLang selects an adapter by this field, whatever the model is.
        if let Some(models) = self.key.as_ref().and_then(|key| key.models.as_ref())
            && object.get("lora_path").is_some_and(|json| json != b"null")
            && !object
                .string("lora_path")
                .is_some_and(|name| models.contains(&name))
        {
            return Err(Fault::ModelNotFound);
        }
        if NESTED.iter().any(|path| self.is_forbidden_at(object, path)) {
            return Err(Fault::ForbiddenField);
        }
        let mut changes: Vec<_> = self.removed_from(object).map(|name| (name, None)).collect();
        changes.extend(
            self.lowered_priority(object)
                .map(|priority| ("priority", priority)),
        );
        if let Some(key) = self.salt() {
            // The client's own salt still separates its requests from each other.
            let salt = key.cache_salt(object.get("cache_salt").filter(|json| *json != b"null"));
            changes.push(("cache_salt", Some(format!("\"{salt}\""))));
        }
        Ok(Checked {
            edit: (!changes.is_empty()).then(|| object.edit(&changes)),
            has_priority: object.get("priority").is_some_and(|json| json != b"null"),
            previous_response: object
                .string("previous_response_id")
                .filter(|_| self.endpoint.can_continue),
        })
    }

    /// Returns whether the engine of an isolated key's request would ignore its salt.
    pub(crate) fn ignores_salt(
        &self,
        engine: impl FnOnce() -> Option<&'static EngineKind>,
    ) -> bool {
        self.salt().is_some()
            && match self.endpoint.salt {
                Salt::Read => engine().is_some_and(|kind| !kind.reads_cache_salt),
                Salt::ReadByVllm => engine().is_none_or(|kind| {
                    !kind.reads_cache_salt || kind.dialect != EngineDialect::Vllm
                }),
                Salt::Ignored => true,
            }
    }

    /// Returns whether a WebSocket would evade a rule, because the gateway does not read its messages.
    pub(crate) fn forbids_websockets(&self) -> bool {
        let is_needed = |key: &Arc<ApiKey>| !key.allows_websockets() || self.endpoint.can_continue;
        self.key.as_ref().is_some_and(is_needed)
    }

    fn limits_models(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.models.is_some())
    }

    /// Returns the key if the request needs its salt.
    pub(super) fn salt(&self) -> Option<&ApiKey> {
        let uses_cache = matches!(self.endpoint.work, Work::Generation | Work::Computation);
        self.key
            .as_deref()
            .filter(|key| key.is_isolated && uses_cache)
    }

    /// Returns whether the object at a path has a member that the gateway would edit.
    fn is_forbidden_at(&self, object: &Object<'_>, path: &[&str]) -> bool {
        let Some((name, rest)) = path.split_first() else {
            return self.removed_from(object).next().is_some()
                || (self.limits_models() && object.get("lora_path").is_some())
                || self.lowered_priority(object).is_some();
        };
        let inner = object.get(name).filter(|json| json.starts_with(b"{"));
        // An object that cannot be read could hide any member.
        inner.is_some_and(|json| {
            Object::parse(json).is_none_or(|inner| self.is_forbidden_at(&inner, rest))
        })
    }

    fn removed_from(&self, object: &Object<'_>) -> impl Iterator<Item = &'static str> {
        let of_chat = CHAT_TRANSFER_FIELDS
            .into_iter()
            .filter(|_| self.endpoint.api == Some(Api::Chat));
        let names_host =
            self.has_prefill_workers || object.get("request_id").is_some_and(may_have_address);
        let transfer = TRANSFER_FIELDS
            .into_iter()
            .chain(of_chat)
            .chain(names_host.then_some("request_id"));
        let transfer = transfer.filter(|_| self.removes_transfers);
        // If a client leaves, SGLang aborts all requests whose `rid` starts with that of its request.
        let rid = self.key.is_some().then_some("rid");
        // It becomes the ID of the stored response, and replaces one with this ID.
        let is_stored = self.key.is_some() && self.endpoint.api == Some(Api::Responses);
        let names = transfer.chain(rid).chain(is_stored.then_some("request_id"));
        names.filter(|name| object.get(name).is_some())
    }

    /// Returns the new value if the body claims more than the key allows; `Some(None)` for the default of engines.
    fn lowered_priority(&self, object: &Object<'_>) -> Option<Option<String>> {
        let allowed = self.key.as_ref()?.priority;
        object.get("priority").filter(|json| *json != b"null")?;
        // Engines accept more spellings of numbers than the gateway reads.
        let is_allowed = object
            .number("priority")
            .is_some_and(|claimed| claimed >= f64::from(allowed));
        (!is_allowed).then(|| (allowed != 0).then(|| allowed.to_string()))
    }
}

/// Returns the names of the headers with which a request could describe a transfer.
pub(crate) fn transfer_headers(headers: &HeaderMap) -> impl Iterator<Item = &'static str> + use<> {
    let mut ids = headers
        .get_all(REQUEST_ID)
        .iter()
        .map(HeaderValue::as_bytes);
    TRANSFER_HEADERS
        .into_iter()
        .chain(ids.any(may_have_address).then_some("x-request-id"))
}

/// vLLM's MoRI-IO connector reads addresses such as `___prefill_addr_HOST` in the ID of a request.
fn may_have_address(id: &[u8]) -> bool {
    may_contain(id, b"_addr_")
}

/// Returns whether the field `vllm_xargs` of a multipart form could describe a transfer. vLLM reads it as JSON.
fn form_may_transfer(mut form: &[u8]) -> bool {
    let value_start = |form: &[u8]| {
        let name = find(form, b"vllm_xargs")?;
        Some(name + find(&form[name..], b"\r\n\r\n")?)
    };
    while let Some(start) = value_start(form) {
        let end = find(&form[start..], b"\r\n--").map_or(form.len(), |length| start + length);
        if may_contain(&form[start..end], b"_transfer_params") {
            return true;
        }
        form = &form[end..];
    }
    false
}

/// Returns whether a form names a charset such as UTF-7, in which a search of its bytes can miss a name. Starlette
/// decodes the fields with any codec of Python.
pub(super) fn has_foreign_charset(headers: &HeaderMap) -> bool {
    headers.get_all(CONTENT_TYPE).iter().any(|value| {
        let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        let mut charsets = value
            .split(';')
            .filter_map(|parameter| parameter.trim().strip_prefix("charset"));
        charsets.any(|name| {
            !matches!(
                name.trim_matches(['=', '"']),
                "utf-8" | "utf8" | "us-ascii" | "iso-8859-1"
            )
        })
    })
}

/// Returns whether JSON has this lowercase name, or an escape that could hide it.
fn may_contain(json: &[u8], text: &[u8]) -> bool {
    // These are the escapes of `_` and of lowercase letters. Python escapes all that is not ASCII.
    [text, br"\u005", br"\u006", br"\u007"]
        .iter()
        .any(|needle| find(json, needle).is_some())
}

/// Returns whether Python could read a body with this start as a JSON object, in any of its encodings.
fn may_be_json(start: &[u8]) -> bool {
    let is_padding = |byte: &&u8| matches!(byte, 0..=b' ' | 0xBB | 0xBF | 0xEF | 0xFE | 0xFF);
    start
        .iter()
        .find(|byte| !is_padding(byte))
        .is_none_or(|first| *first == b'{')
}
