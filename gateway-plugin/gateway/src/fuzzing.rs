//! Entry points to the rules for paths and bodies of clients, for fuzz targets.

use std::hint::black_box;
use std::sync::Arc;

use covey::{Api, Work};
use covey_prompt::Object;

use crate::config::{ApiKey, Secret};
use crate::http::routes::{self, Endpoint, Route};
use crate::proxy::rules::Rules;

/// Returns whether a gateway without additional paths sends a request with this path to an engine.
///
/// # Panics
/// If it would send an administrative request.
#[must_use]
pub fn is_forwarded(path: &str) -> bool {
    black_box((routes::model_id(path), routes::response_id(path)));
    let is_forwarded = matches!(routes::of(path, &[]), Route::Forward(_) | Route::Command(_));
    assert!(!is_forwarded || Endpoint::of(path).work != Work::Administration);
    is_forwarded
}

/// Returns the body that an engine gets, or `None` if the request is rejected. All rules apply: it is a request of an
/// isolated key with priority 0 to the responses API, in a fleet with prefill workers.
#[must_use]
pub fn apply_rules(body: &[u8]) -> Option<Vec<u8>> {
    let key = ApiKey {
        is_alone: false,
        name: "key".to_owned(),
        secret: Secret::new("secret"),
        limits: Default::default(),
        weight: 1.0,
        models: None,
        priority: 0,
        is_isolated: true,
        allows_commands: false,
    };
    let rules = Rules {
        endpoint: Endpoint::of(Api::Responses.path()),
        key: Some(Arc::new(key)),
        has_several_keys: true,
        removes_transfers: true,
        has_prefill_workers: true,
    };
    let mut forwarded = body.to_vec();
    if let Some(edit) = rules.check(body, Object::parse(body).as_ref()).ok()?.edit {
        edit.apply(&mut forwarded);
    }
    Some(forwarded)
}
