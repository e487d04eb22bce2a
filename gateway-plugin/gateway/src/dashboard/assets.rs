//! The files of the dashboard. An optimized build contains them, and a debug build reads them once from the checkout.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use axum::http::header::{ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

/// Name and content of a file. `X.gz` is the compressed form of `X`.
type Asset = (&'static str, &'static [u8]);

static EMBEDDED: &[Asset] = include!(concat!(env!("OUT_DIR"), "/dashboard_assets.rs"));
static ASSETS: LazyLock<Vec<Asset>> = LazyLock::new(|| {
    option_env!("BUILT_DASHBOARD_DIR").map_or_else(|| EMBEDDED.to_vec(), |dir| read(Path::new(dir)))
});

/// Returns the files of a built page; none if the directory is missing.
fn read(dir: &Path) -> Vec<Asset> {
    let mut files: Vec<Asset> = Vec::new();
    for prefix in ["", "assets/"] {
        for entry in fs::read_dir(dir.join(prefix))
            .into_iter()
            .flatten()
            .flatten()
        {
            if let Ok(content) = fs::read(entry.path()) {
                let name = format!("{prefix}{}", entry.file_name().display());
                files.push((name.leak(), content.leak()));
            }
        }
    }
    files
}

/// Returns whether the files of the dashboard are available.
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

/// Returns the file, compressed if the client accepts it. 404: there is no such file.
pub(super) fn serve(name: &str, headers: &HeaderMap) -> Response {
    let Some(whole) = find(name).filter(|_| !name.ends_with(".gz")) else {
        return (StatusCode::NOT_FOUND, format!("no such file: {name}\n")).into_response();
    };
    let accepts = headers
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(accepts_gzip);
    let packed = find(&format!("{name}.gz")).filter(|_| accepts);
    let mut response = packed.unwrap_or(whole).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind(name)));
    headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    if packed.is_some() {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    // Names below `assets/` contain a hash of the content.
    let cache = if name.starts_with("assets/") {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache));
    response
}

fn accepts_gzip(accepted: &str) -> bool {
    let refused = |coding: &str| coding.replace(' ', "").ends_with(";q=0");
    accepted
        .split(',')
        .map(str::trim)
        .any(|coding| coding.starts_with("gzip") && !refused(coding))
}

fn kind(name: &str) -> &'static str {
    match name.rsplit_once('.').map_or("", |(_, end)| end) {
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
