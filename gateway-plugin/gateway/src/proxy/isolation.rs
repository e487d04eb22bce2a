//! [`Isolation`] keeps one tenant from learning which prompts another tenant has sent.
//!
//! Each tenant has a secret *cache salt*. The router always hashes the prompt with it, so no request is routed by
//! another tenant's prompts. The rest is decided for each attempt, because a retry can go to another kind of engine:
//!
//! | [`SaltSupport`] | the worker gets | the response | with `isolate = true` |
//! |---|---|---|---|
//! | `Honored` | the salt | is unchanged | served |
//! | `Uncertain` | the salt, or after status 400 the client's body | has no cached tokens | refused |
//! | `Absent` | the client's body | has no cached tokens | refused |
//!
//! A worker that has not described itself yet supports no salt. Without a salt, response times can still reveal a hit.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use covey::{Api, Request, Role, Work};
use covey_prompt::{Edit, Object, Redactor, UsageFilter};
use covey_router::Router;
use covey_router::engine::{EngineKind, SaltSupport};
use covey_router::workers::Worker;

use super::stream_usage::Change;
use crate::config::{ApiKey, Config, Isolate};
use crate::http::{headers, routes};

/// Request fields that make an engine send extra events, whose mere presence reveals a cache hit. The first is
/// llama.cpp's, and the second SGLang's.
const REVEALING_FIELDS: [&str; 2] = ["return_progress", "return_cached_tokens_details"];

/// The APIs for which `covey doctor` reports missing support.
const COMMON_APIS: [Api; 4] = [Api::Chat, Api::Completions, Api::Responses, Api::Messages];

/// The cache isolation of one request.
#[derive(Clone, Debug)]
pub(crate) struct Isolation {
    /// The decoded request path.
    path: String,
    /// The name that a trusted proxy has given to the tenant, or empty.
    tenant_name: Vec<u8>,
    /// Whether the request is refused unless its worker honors the salt.
    pub(super) is_required: bool,
    /// `None` unless the body is a JSON object that the gateway can edit.
    edits: Option<BodyEdits>,
    /// The same edits, combined with the one that asks for a stream's usage.
    edits_with_usage: Option<BodyEdits>,
}

/// The two forms in which a body can be sent.
#[derive(Clone, Debug)]
struct BodyEdits {
    salted: Edit,
    /// `None` if the body needs no change.
    unsalted: Option<Edit>,
}

impl BodyEdits {
    fn new(object: &Object<'_>, salt: &str, usage: Option<&Change>) -> Self {
        let mut salting = vec![("cache_salt", Some(salt.to_owned()))];
        salting.extend(usage.cloned());

        let present = REVEALING_FIELDS
            .into_iter()
            .filter(|name| object.get(name).is_some());
        let mut removals: Vec<_> = present.map(|name| (name, None)).collect();
        removals.extend(usage.cloned());

        Self {
            salted: object.edit(&salting),
            unsalted: (!removals.is_empty()).then(|| object.edit(&removals)),
        }
    }
}

/// How one attempt is isolated.
#[derive(Clone, Default)]
pub(super) struct Protection {
    /// The change to the client's body.
    pub(super) edit: Option<Edit>,
    /// Whether `edit` adds a salt that the engine may reject as an unknown field.
    pub(super) may_be_rejected: bool,
    /// Whether cached tokens are removed from the response.
    pub(super) redacts: bool,
    /// Whether `edit` asks for a stream's usage, which the client must not get.
    pub(super) hides_usage: bool,
    /// Whether the response is JSON or events, whatever its content type says. A transcription can be plain text.
    expects_json: bool,
}

impl Isolation {
    /// Returns the isolation of a request for `path`, or `None` if it needs none. `tenant_name` is the value of the
    /// tenant header, if the key may name tenants.
    pub(crate) fn new(key: &ApiKey, tenant_name: Option<&[u8]>, path: &str) -> Option<Self> {
        if !key.is_isolated(tenant_name.is_some()) {
            return None;
        }

        // A stored response contains its usage. Operators can also allow generation endpoints that Covey does not know.
        let work = routes::Endpoint::from_path(path).work;
        let is_stored_response = routes::response_id(path).is_some();
        if work == Work::Information && !is_stored_response {
            return None;
        }

        let uses_cache = matches!(work, Work::Generation | Work::Computation);
        Some(Self {
            path: routes::decoded(path).into_owned(),
            tenant_name: tenant_name.unwrap_or_default().trim_ascii().to_vec(),
            is_required: key.isolate == Isolate::Required && uses_cache,
            edits: None,
            edits_with_usage: None,
        })
    }

    /// Plans the edits of a body, and returns the salt as JSON. `object` is the parsed body, if it is a JSON object.
    /// `usage` is a further change that some attempts will need.
    pub(crate) fn plan(
        &mut self,
        key: &ApiKey,
        object: Option<&Object<'_>>,
        usage: Option<&Change>,
    ) -> String {
        // The client's salt is mixed in, so that it can partition the tenant's cache, but never select another one.
        let client_salt = object.and_then(|object| object.get("cache_salt"));
        let client_salt = client_salt.filter(|json| *json != b"null");
        let salt = format!("\"{}\"", key.cache_salt(&self.tenant_name, client_salt));

        if let Some(object) = object {
            self.edits = Some(BodyEdits::new(object, &salt, None));
            self.edits_with_usage = usage.map(|usage| BodyEdits::new(object, &salt, Some(usage)));
        }
        salt
    }

    /// Returns the edit that adds the salt, if the body can have one.
    #[cfg(feature = "fuzzing")]
    pub(crate) fn salting_edit(&self) -> Option<&Edit> {
        Some(&self.edits.as_ref()?.salted)
    }

    /// Keeps the router from looking for a salted prompt in the KV events of engines that never receive the salt.
    pub(super) fn adapt_lookup(&self, router: &Router, request: &mut Request) {
        let fleet = router.fleet_snapshot();
        let Some(model) = fleet.models().find(request.model.as_deref()) else {
            return;
        };

        let support = model.pool().engine().salt_support(&self.path);
        if support == SaltSupport::Absent || self.edits.is_none() {
            request.prompt.ignore_kv_events();
        }
    }

    /// Returns whether a request that requires isolation must be refused before it is routed. Any worker of a mixed
    /// pool could get the request, so the worst one counts.
    pub(super) fn is_refused(&self, router: &Router, request: &Request) -> bool {
        let is_honored_by =
            |kind: &&EngineKind| kind.salt_support(&self.path) == SaltSupport::Honored;

        self.is_required
            && (!EngineKind::KNOWN.iter().any(is_honored_by)
                || self.worst_support(router, request, None) != SaltSupport::Honored)
    }

    /// Decides how to isolate an attempt at `worker`, which has `role` in it. Returns `None` to refuse the request.
    /// `asks_for_usage` adds the change that was planned for that.
    pub(super) fn protect(
        &self,
        router: &Router,
        request: &Request,
        worker: &Worker,
        role: Role,
        asks_for_usage: bool,
    ) -> Option<Protection> {
        let mut support = worker.salt_support(&self.path);
        if role == Role::Decode {
            // The prefill worker is selected later, and gets the same body.
            support = support.min(self.worst_support(router, request, Some(Role::Prefill)));
        }
        if self.is_required && support != SaltSupport::Honored {
            return None;
        }

        // A stored response was salted when it was created, if its engine honors salts in that API.
        if request.work == Work::Information && request.stored_response.is_some() {
            return Some(Protection {
                redacts: worker.salt_support(Api::Responses.path()) != SaltSupport::Honored,
                ..Protection::default()
            });
        }

        let expects_json = request.api.is_some();
        let edits = if asks_for_usage {
            &self.edits_with_usage
        } else {
            &self.edits
        };
        Some(match edits {
            Some(edits) if support != SaltSupport::Absent => Protection {
                edit: Some(edits.salted.clone()),
                may_be_rejected: support == SaltSupport::Uncertain,
                redacts: support == SaltSupport::Uncertain,
                hides_usage: asks_for_usage,
                expects_json,
            },
            edits => Protection {
                edit: edits.as_ref().and_then(|edits| edits.unsalted.clone()),
                may_be_rejected: false,
                redacts: true,
                hides_usage: asks_for_usage,
                expects_json,
            },
        })
    }

    /// Returns the worst support among the described workers of the request's model. `role` selects some of them.
    fn worst_support(&self, router: &Router, request: &Request, role: Option<Role>) -> SaltSupport {
        let fleet = router.fleet_snapshot();
        let Some(model) = fleet.models().find(request.model.as_deref()) else {
            return SaltSupport::Honored;
        };

        let mut worst = SaltSupport::Honored;
        for worker in fleet.resolve(model.workers()) {
            if role.is_some_and(|role| worker.spec().role != role) {
                continue;
            }
            let support = worker.salt_support(&self.path);
            if support < worst && worker.is_described() {
                worst = support;
            }
        }
        worst
    }
}

impl Protection {
    /// Returns the protection of an attempt that needs no isolation, but asks for a stream's usage with `edit`.
    pub(super) fn for_usage(edit: Edit) -> Self {
        Self {
            edit: Some(edit),
            hides_usage: true,
            ..Self::default()
        }
    }

    /// Returns the filter that removes the usage which the client has not asked for, if the response can contain any.
    pub(super) fn usage_filter(&self, headers: &mut HeaderMap) -> Option<Box<UsageFilter>> {
        if !self.hides_usage || !headers::is_event_stream(headers) || !self.is_json(headers) {
            return None;
        }
        headers.remove(CONTENT_LENGTH);
        Some(Box::default())
    }

    /// Removes the response headers that could reveal cached tokens. Returns the redactor for the body, unless the body
    /// stays unchanged.
    pub(super) fn redact(&self, headers: &mut HeaderMap) -> Option<Box<Redactor>> {
        if !self.redacts {
            return None;
        }

        let revealing: Vec<_> = headers
            .keys()
            .filter(|name| name.as_str().contains("cached") || *name == "server-timing")
            .cloned()
            .collect();
        for name in revealing {
            headers.remove(name);
        }

        if !self.is_json(headers) {
            return None;
        }
        // The original length would reveal how many digits were removed.
        headers.remove(CONTENT_LENGTH);
        Some(Box::default())
    }

    /// Returns whether a response body is JSON or events. It is only compressed if the worker has ignored the gateway's
    /// `Accept-Encoding: identity`.
    fn is_json(&self, headers: &HeaderMap) -> bool {
        let is_compressed = headers
            .get(CONTENT_ENCODING)
            .is_some_and(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity"));
        let is_other_type = headers.get(CONTENT_TYPE).is_some_and(|value| {
            let media_type = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
            !media_type.contains("json") && !media_type.contains("event-stream")
        });

        !is_compressed && (self.expects_json || !is_other_type)
    }
}

/// Returns a warning for each kind of engine on which response times can reveal another tenant's prompts.
pub(crate) fn timing_warnings(config: &Config, router: &Router) -> BTreeSet<String> {
    let is_exposed = |key: &ApiKey| {
        let names_tenants = key.is_trusted_proxy && config.tenant_header.is_some();
        key.isolate == Isolate::WherePossible && key.is_isolated(names_tenants)
    };
    if !config.keys.iter().any(is_exposed) {
        return BTreeSet::new();
    }

    let fleet = router.fleet_snapshot();
    let described = fleet.workers().filter(|worker| worker.is_described());
    described
        .filter_map(|worker| timing_warning(worker))
        .collect()
}

fn timing_warning(worker: &Worker) -> Option<String> {
    let paths = COMMON_APIS.map(Api::path).into_iter();
    let exposed: Vec<_> = paths
        .filter(|path| worker.salt_support(path) != SaltSupport::Honored)
        .collect();
    if exposed.is_empty() {
        return None;
    }

    Some(format!(
        "on {} engines, response times can reveal another tenant's prompts, because a cache salt is not certain to \
         work in {}. Set `isolate = true` on a key to refuse these requests, or `isolate = false` to share the cache",
        worker.description().engine.name,
        exposed.join(", ")
    ))
}
