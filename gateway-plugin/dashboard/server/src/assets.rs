//! The files of the dashboard's page. `make dashboard` builds them into `dist`, and they are committed.

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use super::gzip;

pub(super) const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

struct Asset {
    /// The path below `dist`.
    name: &'static str,
    content_type: &'static str,
    content: &'static [u8],
}

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        Asset {
            name: $name,
            content_type: $content_type,
            content: include_bytes!(concat!("../dist/", $name)),
        }
    };
}

static ASSETS: [Asset; 7] = [
    asset!("index.html", HTML),
    asset!("assets/index.js", SCRIPT),
    asset!("assets/index.css", STYLE),
    asset!("assets/runbook.html", HTML),
    asset!("assets/document.js", SCRIPT),
    asset!("assets/document.css", STYLE),
    asset!("assets/uplot-license.txt", TEXT),
];

/// Serves a file. Responds with 404 if it does not exist.
pub(super) fn serve(name: &str, headers: &HeaderMap) -> Response {
    let Some(asset) = ASSETS.iter().find(|asset| asset.name == name) else {
        return (StatusCode::NOT_FOUND, format!("no such file: {name}\n")).into_response();
    };

    let content = std::iter::once(Bytes::from_static(asset.content));
    gzip::respond(headers, asset.content_type, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_built_files_are_served() {
        let status = |name: &str| serve(name, &HeaderMap::new()).status();
        assert_eq!(status("../Cargo.toml"), StatusCode::NOT_FOUND);

        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/assets");
        for file in std::fs::read_dir(folder).expect("the folder is committed") {
            let name = format!("assets/{}", file.expect("a file").file_name().display());
            assert_eq!(status(&name), StatusCode::OK, "{name}");
        }
    }
}
