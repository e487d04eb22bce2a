//! [`Cited`] ties a fact about an engine to the source code from which it was read.

use std::ops::Deref;

/// A file or folder in one version of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    /// The path in the engine's repository.
    pub path: &'static str,
    /// The release or build.
    pub version: &'static str,
}

/// A fact about an engine. Dereferences to the fact.
#[derive(Clone, Copy, Debug)]
pub struct Cited<T> {
    value: T,
    /// `None` if the engine is unknown, so that the fact only says what Covey can safely assume.
    pub source: Option<Source>,
}

impl<T> Cited<T> {
    pub(super) const fn new(path: &'static str, version: &'static str, value: T) -> Self {
        Self {
            value,
            source: Some(Source { path, version }),
        }
    }

    pub(super) const fn unknown(value: T) -> Self {
        Self {
            value,
            source: None,
        }
    }
}

impl<T> Deref for Cited<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
