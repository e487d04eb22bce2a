//! The dashboard's static files. They are embedded, except that debug builds in the repository load them from disk.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use axum::http::header::{ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

/// A file's name and content. `X.gz` is the precompressed version of `X`.
type Asset = (&'static str, &'static [u8]);

static EMBEDDED: &[Asset] = include!(concat!(env!("OUT_DIR"), "/dashboard_assets.rs"));
static ASSETS: LazyLock<Vec<Asset>> = LazyLock::new(|| {
    option_env!("BUILT_DASHBOARD_DIR").map_or_else(|| EMBEDDED.to_vec(), |dir| read(Path::new(dir)))
});

/// Loads the built dashboard from `dir`, skipping anything unreadable. The data is leaked to match the lifetime of
/// embedded files, which is harmless because this runs only once.
fn read(dir: &Path) -> Vec<Asset> {
    let mut files: Vec<Asset> = Vec::new();
    for prefix in ["", "assets/"] {
        let Ok(entries) = fs::read_dir(dir.join(prefix)) else {
            continue;
        };

        for entry in entries.flatten() {
            if let Ok(content) = fs::read(entry.path()) {
                let name = format!("{prefix}{}", entry.file_name().display());
                files.push((name.leak(), content.leak()));
            }
        }
    }
    files
}

/// Returns whether this binary can serve the dashboard.
#[must_use]
pub fn is_built() -> bool {
    find("index.html").is_some()
}

fn find(name: &str) -> Option<&'static [u8]> {
    ASSETS
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, bytes)| *bytes)
}

/// Serves a file, gzip-compressed if the client accepts that. Responds with 404 if the file does not exist.
pub(super) fn serve(name: &str, headers: &HeaderMap) -> Response {
    let content = match find(name) {
        Some(content) if !name.ends_with(".gz") => content,
        _ => return (StatusCode::NOT_FOUND, format!("no such file: {name}\n")).into_response(),
    };

    let wants_gzip = headers
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(accepts_gzip);
    let compressed = if wants_gzip {
        find(&format!("{name}.gz"))
    } else {
        None
    };

    let mut response = compressed.unwrap_or(content).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type(name)));
    headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    if compressed.is_some() {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }

    // File names under `assets/` include a content hash, so browsers can cache them indefinitely.
    let cache_control = if name.starts_with("assets/") {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
    response
}

/// Returns whether an `Accept-Encoding` header allows gzip.
fn accepts_gzip(accepted: &str) -> bool {
    let refused = |coding: &str| coding.replace(' ', "").ends_with(";q=0");
    accepted
        .split(',')
        .map(str::trim)
        .any(|coding| coding.starts_with("gzip") && !refused(coding))
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map_or("", |(_, extension)| extension) {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "json" => "application/json",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_sent_only_to_clients_that_accept_it() {
        assert!(accepts_gzip("gzip, deflate, br") && accepts_gzip("br;q=1.0, gzip;q=0.8"));
        assert!(!accepts_gzip("br") && !accepts_gzip("gzip;q=0") && !accepts_gzip(""));
    }

    #[test]
    fn a_missing_file_is_not_found() {
        assert_eq!(
            serve("../Cargo.toml", &HeaderMap::new()).status(),
            StatusCode::NOT_FOUND
        );
    }
}
