//! Request sanitization: [`Rules`] removes, rewrites or rejects the fields and headers that clients must not control.
//!
//! | if | a client cannot |
//! |---|---|
//! | there are API keys | exceed its priority, or abort or overwrite another request by reusing its ID |
//! | its key has a model allowlist | reach another model or LoRA adapter |
//! | its tenant is isolated | share cached prompts with other tenants; see [`Isolation`] |
//! | `engines.allow_transfer_fields` is off | make an engine fetch KV blocks from any host (SSRF), or swap the prompt |
//!
//! The rules fail closed: if one needs a body that the gateway cannot parse, the request is rejected. A gateway with
//! neither API keys nor prefill workers forwards such a body, because all its clients are one tenant.
//!
//! Field and header names are those of vLLM 0.36 and SGLang 1.0.2.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use covey::{Api, Work};
use covey_prompt::{Edit, Object};
use memchr::memmem::find;

use super::isolation::Isolation;
use crate::config::ApiKey;
use crate::http::fault::Fault;
use crate::http::headers::{PRIORITY, REQUEST_ID};
use crate::http::routes::Endpoint;

/// Fields that control KV transfers between engines.
const TRANSFER_FIELDS: [&str; 15] = [
    "kv_transfer_params",
    "ec_transfer_params",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "disagg_prefill_dp_rank",
    "decode_tp_size",
    "kv_hints",
    "encoder_handoff",
    "encoder_urls",
    "need_wait_for_mm_inputs",
    "num_items_assigned",
    "http_worker_ipc",
    // TensorRT-LLM.
    "disaggregated_params",
];
/// Fields that TensorRT-LLM uses to pass a tokenized chat to a decode worker. They override the messages.
const CHAT_TRANSFER_FIELDS: [&str; 2] = ["prompt_token_ids", "prompt_token_ids_b64"];
/// Headers that control KV transfers, for llm-d's sidecar and as SGLang's peer hint and
/// [overrides](https://github.com/sgl-project/sglang/blob/v1.0.2/python/sglang/srt/entrypoints/request_headers.py).
const TRANSFER_HEADERS: [&str; 11] = [
    "x-prefiller-host-port",
    "x-prefiller-url",
    "x-encoder-hosts-ports",
    "x-kv-cache-source-host-port",
    "x-data-parallel-host-port",
    "x-override-bootstrap-host",
    "x-override-bootstrap-port",
    "x-override-bootstrap-room",
    "x-override-disagg-prefill-dp-rank",
    "x-override-pd-prefill-received-ts",
    "x-sgl-supernode-peer",
];
/// The member of SGLang's `custom_params` that names a worker from which to fetch KV blocks.
const PEER_HINT: &str = "supernode_peer";
/// SGLang headers that override the `rid` (request ID) and `priority` fields.
static OVERRIDE_HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("x-override-rid"),
    HeaderName::from_static("x-override-priority"),
];
/// Paths of nested objects whose members engines treat as top-level request fields.
const NESTED_PATHS: [&[&str]; 3] = [
    &["vllm_xargs"],
    &["sampling_params", "extra_args"],
    &["parameters"],
];

/// The rules for one request.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    pub(crate) endpoint: Endpoint,
    pub(crate) key: Option<Arc<ApiKey>>,
    /// `None` if the request shares the cache with all other tenants.
    pub(crate) isolation: Option<Isolation>,
    /// Whether the gateway has more than one API key.
    pub(crate) is_multi_tenant: bool,
    /// Whether KV transfer fields and headers are removed.
    pub(crate) removes_transfers: bool,
    pub(crate) has_prefill_workers: bool,
}

/// The result of checking a body.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    /// The changes to apply before forwarding, if any.
    pub(crate) edit: Option<Edit>,
    /// Whether the body sets a priority.
    pub(crate) has_priority: bool,
    /// The `previous_response_id` of a Responses API request.
    pub(crate) previous_response: Option<String>,
}

impl Rules {
    /// Removes forbidden headers, and caps the priority header at the tenant's priority.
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
        for name in &OVERRIDE_HEADERS {
            headers.remove(name);
        }
        if self.endpoint.is_form {
            // When a client disconnects, vLLM aborts every transcription with the same request ID.
            headers.remove(REQUEST_ID);
        }

        // Lower numbers are more urgent, so `max` caps the priority.
        if headers.contains_key(PRIORITY) {
            let claimed = crate::http::headers::priority(headers);
            let allowed = claimed.map_or(key.priority, |claimed| claimed.max(key.priority));
            headers.insert(PRIORITY, allowed.into());
        }
    }

    /// Returns whether the gateway must be able to parse a body that starts with `prefix`, because it could otherwise
    /// bypass a rule.
    pub(crate) fn needs_body(&self, prefix: &[u8]) -> bool {
        let Endpoint {
            work,
            is_form,
            can_continue,
            ..
        } = self.endpoint;
        let can_transfer = match work {
            Work::Generation | Work::Computation => !is_form,
            Work::Administration => may_be_json(prefix),
            Work::Information => false,
        };
        let has_key = self.key.is_some();

        let needs_salt = self
            .isolation
            .as_ref()
            .is_some_and(|isolation| isolation.is_required);
        let may_select_model = self.has_model_allowlist() && !is_form && !prefix.is_empty();
        let may_continue_response = has_key && can_continue;
        let may_affect_other_tenants =
            self.is_multi_tenant && work != Work::Information && may_be_json(prefix);
        let may_request_transfer = self.removes_transfers && has_key && can_transfer;
        let may_need_prefill = self.has_prefill_workers && work == Work::Generation && !is_form;

        needs_salt
            || may_select_model
            || may_continue_response
            || may_affect_other_tenants
            || may_request_transfer
            || may_need_prefill
    }

    /// Returns whether the body is a multipart form that must be scanned for KV transfer fields.
    pub(crate) fn needs_form(&self) -> bool {
        self.endpoint.is_form
            && self.removes_transfers
            && (self.key.is_some() || self.has_prefill_workers)
    }

    /// Checks a complete, uncompressed body and returns the edits it needs. `object` is the parsed body, if it is a
    /// JSON object.
    ///
    /// # Errors
    /// [`Fault::BodyUnreadable`] or [`Fault::ForbiddenField`] if the body cannot be sanitized, and
    /// [`Fault::ModelNotFound`] if it selects an adapter that the tenant may not use.
    pub(crate) fn check(&self, body: &[u8], object: Option<&Object<'_>>) -> Result<Checked, Fault> {
        if (self.key.is_none() && !self.removes_transfers) || body.is_empty() {
            return Ok(Checked::default());
        }

        if self.removes_transfers && self.endpoint.is_form && form_may_transfer(body) {
            return Err(Fault::ForbiddenField);
        }
        // If a form repeats `model`, the gateway would check the first value while the engine uses the last.
        if self.has_model_allowlist()
            && self.endpoint.is_form
            && covey_prompt::may_have_multiple_models(body)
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

        // SGLang selects an adapter by `lora_path`, regardless of `model`.
        if let Some(models) = self.key.as_ref().and_then(|key| key.models.as_ref())
            && object.get("lora_path").is_some_and(|json| json != b"null")
            && !object
                .string("lora_path")
                .is_some_and(|name| models.contains(&name))
        {
            return Err(Fault::ModelNotFound);
        }
        if NESTED_PATHS
            .iter()
            .any(|path| self.is_forbidden_at(object, path))
            || (self.removes_transfers && has_peer_hint(object))
        {
            return Err(Fault::ForbiddenField);
        }

        // Each change is a field name with its new JSON value, or `None` to remove the field.
        let mut changes: Vec<_> = self
            .forbidden_fields(object)
            .map(|name| (name, None))
            .collect();
        if let Some(allowed) = self.exceeded_priority(object) {
            // Engines default to priority 0, so the field is simply removed in that case.
            let value = (allowed != 0).then(|| allowed.to_string());
            changes.push(("priority", value));
        }

        let previous_response = if self.endpoint.can_continue {
            object.string("previous_response_id")
        } else {
            None
        };
        Ok(Checked {
            edit: (!changes.is_empty()).then(|| object.edit(&changes)),
            has_priority: object.get("priority").is_some_and(|json| json != b"null"),
            previous_response,
        })
    }

    /// Returns whether a WebSocket would evade a rule, because the gateway does not read its messages.
    pub(crate) fn forbids_websockets(&self) -> bool {
        self.key
            .as_ref()
            .is_some_and(|key| !key.allows_websockets() || self.endpoint.can_continue)
    }

    fn has_model_allowlist(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.models.is_some())
    }

    /// Returns whether the nested object at `path` has a restricted field. Only top-level fields can be edited, so such
    /// a request is rejected.
    fn is_forbidden_at(&self, object: &Object<'_>, path: &[&str]) -> bool {
        let Some((name, rest)) = path.split_first() else {
            return self.forbidden_fields(object).next().is_some()
                || (self.has_model_allowlist() && object.get("lora_path").is_some())
                || self.exceeded_priority(object).is_some();
        };

        let inner = object.get(name).filter(|json| json.starts_with(b"{"));
        // An object that cannot be parsed could hide any field.
        inner.is_some_and(|json| {
            Object::parse(json).is_none_or(|inner| self.is_forbidden_at(&inner, rest))
        })
    }

    /// Returns the fields of `object` that must be removed.
    fn forbidden_fields(&self, object: &Object<'_>) -> impl Iterator<Item = &'static str> {
        let mut transfer_fields: &[&str] = &[];
        let mut chat_fields: &[&str] = &[];
        let mut id_may_name_host = false;
        if self.removes_transfers {
            transfer_fields = &TRANSFER_FIELDS;
            if self.endpoint.api == Some(Api::Chat) {
                chat_fields = &CHAT_TRANSFER_FIELDS;
            }
            id_may_name_host =
                self.has_prefill_workers || object.get("request_id").is_some_and(may_have_address);
        }

        // When a client disconnects, SGLang aborts every request whose `rid` starts with that client's `rid`.
        let rid_may_abort_others = self.key.is_some();
        // In the Responses API, `request_id` becomes the stored response's ID, and could overwrite another one.
        let id_may_overwrite = self.key.is_some() && self.endpoint.api == Some(Api::Responses);

        transfer_fields
            .iter()
            .chain(chat_fields)
            .copied()
            .chain(id_may_name_host.then_some("request_id"))
            .chain(rid_may_abort_others.then_some("rid"))
            .chain(id_may_overwrite.then_some("request_id"))
            .filter(|name| object.get(name).is_some())
    }

    /// Returns the tenant's priority if `object` asks for a more urgent (lower) one.
    fn exceeded_priority(&self, object: &Object<'_>) -> Option<i32> {
        let allowed = self.key.as_ref()?.priority;
        if object.get("priority")? == b"null" {
            return None;
        }

        // A value that cannot be parsed counts as too urgent, because engines accept more number formats.
        match object.number("priority") {
            Some(claimed) if claimed >= f64::from(allowed) => None,
            _ => Some(allowed),
        }
    }
}

/// Returns the headers to remove so that a request cannot control a KV transfer.
pub(crate) fn transfer_headers(headers: &HeaderMap) -> impl Iterator<Item = &'static str> + use<> {
    let mut ids = headers
        .get_all(REQUEST_ID)
        .iter()
        .map(HeaderValue::as_bytes);
    TRANSFER_HEADERS
        .into_iter()
        .chain(ids.any(may_have_address).then_some("x-request-id"))
}

/// Returns whether `custom_params` has a [`PEER_HINT`]. Each API nests that object differently.
fn has_peer_hint(object: &Object<'_>) -> bool {
    let path = ["parameters", "sampling_params", "custom_params", PEER_HINT];
    (0..3).any(|skipped| object.has_nested(&path[skipped..]))
}

/// Returns whether a request ID may embed an address such as `___prefill_addr_HOST`, which vLLM's MoRI-IO connector
/// reads.
fn may_have_address(id: &[u8]) -> bool {
    may_contain(id, b"_addr_")
}

/// Returns whether any `vllm_xargs` field in a multipart form could control a KV transfer. vLLM parses it as JSON.
fn form_may_transfer(mut form: &[u8]) -> bool {
    while let Some(offset) = xargs_value_offset(form) {
        // The value extends to the next multipart boundary.
        let rest = &form[offset..];
        let value_len = find(rest, b"\r\n--").unwrap_or(rest.len());
        if may_contain(&rest[..value_len], b"_transfer_params") {
            return true;
        }
        form = &rest[value_len..];
    }
    false
}

/// Returns the offset of the blank line that precedes the value of the next `vllm_xargs` field.
fn xargs_value_offset(form: &[u8]) -> Option<usize> {
    let name = find(form, b"vllm_xargs")?;
    Some(name + find(&form[name..], b"\r\n\r\n")?)
}

/// Returns whether `Content-Type` declares a charset such as UTF-7, which could hide a field from a byte search.
/// Starlette, the engines' web framework, decodes forms with any Python codec.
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

/// Returns whether `json` contains the lowercase `text`, or a Unicode escape that could disguise it.
fn may_contain(json: &[u8], text: &[u8]) -> bool {
    // Only match escapes of `_` and lowercase letters. Others are common, because Python escapes all non-ASCII text.
    [text, br"\u005", br"\u006", br"\u007"]
        .iter()
        .any(|needle| find(json, needle).is_some())
}

/// Returns whether Python could parse a body that starts with `prefix` as a JSON object, in any encoding.
fn may_be_json(prefix: &[u8]) -> bool {
    // Skip whitespace, byte order marks, and the zero bytes of UTF-16 and UTF-32.
    let is_padding = |byte: &&u8| matches!(byte, 0..=b' ' | 0xBB | 0xBF | 0xEF | 0xFE | 0xFF);
    prefix
        .iter()
        .find(|byte| !is_padding(byte))
        .is_none_or(|first| *first == b'{')
}
