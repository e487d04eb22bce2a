//! The version of the scenario file format. A file without a `version` key has version 1.
//!
//! New keys need no new version. Raise it if a key is renamed, removed or changes its meaning. Then convert older
//! documents in [`upgrade`], and make saved scenarios state their version.

use serde_json::Value;

use super::error::{KeyError, KeyResult};

/// The version that this release writes.
const VERSION: u64 = 1;

/// Removes a document's `version` key, and leaves the document in the current format.
///
/// This comes before any other check, because a later version may have keys that would be reported as typos.
pub(super) fn upgrade(document: &mut Value) -> KeyResult<()> {
    let keys = document.as_object_mut();
    let Some(version) = keys.and_then(|keys| keys.shift_remove("version")) else {
        return Ok(());
    };

    let problem = match version.as_u64() {
        Some(1..=VERSION) => return Ok(()),
        Some(0) | None => format!("{version} is not a format version, such as {VERSION}"),
        Some(later) => format!(
            "format version {later} is from a later release, and this one reads up to version {VERSION}; upgrade Covey"
        ),
    };
    Err(KeyError::new("version", problem))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_release_number_is_not_a_format_version() {
        for version in [json!("0.1.0"), json!(0.2), json!(0)] {
            let error =
                upgrade(&mut json!({ "version": version })).expect_err("an invalid version");
            assert!(
                error.problem.contains("is not a format version"),
                "{error:?}"
            );
        }
    }
}
