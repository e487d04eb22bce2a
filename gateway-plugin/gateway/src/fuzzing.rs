//! Gives fuzz targets access to the private code that checks request paths and sanitizes request bodies.

use std::hint::black_box;
use std::sync::Arc;

use covey::{Api, Work};
use covey_prompt::Object;

use crate::config::{ApiKey, Isolate, Secret};
use crate::http::routes::{self, Endpoint, Route};
use crate::proxy::isolation::Isolation;
use crate::proxy::rules::Rules;

/// Returns whether a gateway without `allow_paths` would forward this path to an engine.
///
/// # Panics
/// If the gateway would forward an administrative request.
#[must_use]
pub fn is_forwarded(path: &str) -> bool {
    black_box((routes::model_id(path), routes::response_id(path)));
    let is_forwarded = matches!(
        routes::resolve(path, &[]),
        Route::Forward(_) | Route::Command(_)
    );
    assert!(!is_forwarded || Endpoint::from_path(path).work != Work::Administration);
    is_forwarded
}

/// Returns the sanitized body that an engine would receive, or `None` if the request is rejected.
///
/// To enable as many rules as possible, the body is treated as a Responses API request from an isolated tenant with
/// priority 0, in a fleet with prefill workers.
#[must_use]
pub fn apply_rules(body: &[u8]) -> Option<Vec<u8>> {
    let key = ApiKey {
        is_trusted_proxy: false,
        is_only_key: false,
        name: "key".to_owned(),
        secrets: Vec::new(),
        salt_key: Secret::new("secret"),
        limits: Default::default(),
        weight: 1.0,
        models: None,
        priority: 0,
        isolate: Isolate::Required,
        allows_commands: false,
    };
    let rules = Rules {
        endpoint: Endpoint::from_path(Api::Responses.path()),
        isolation: Isolation::new(&key, None, Api::Responses.path()),
        key: Some(Arc::new(key.clone())),
        is_multi_tenant: true,
        removes_transfers: true,
        has_prefill_workers: true,
    };

    let mut forwarded = body.to_vec();
    if let Some(edit) = rules.check(body, Object::parse(body).as_ref()).ok()?.edit {
        edit.apply(&mut forwarded);
    }

    let mut isolation = rules.isolation?;
    isolation.plan(&key, Object::parse(&forwarded).as_ref(), None);
    isolation.salting_edit()?.clone().apply(&mut forwarded);
    Some(forwarded)
}
