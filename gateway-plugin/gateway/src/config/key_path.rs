//! [`KeyPath`]: the file with a worker's or service's API key, which is read once per configuration load.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use axum::http::HeaderValue;
use serde::Deserialize;

/// The path of a worker's API key.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub struct KeyPath {
    pub(super) path: PathBuf,
    /// The cached `Authorization` header. A service's workers share it, so discovering one never reads the file.
    #[serde(skip)]
    pub(super) header: Arc<OnceLock<HeaderValue>>,
}

impl fmt::Debug for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
