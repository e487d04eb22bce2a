//! Builds the picker's `ext_proc` replies to Envoy.

use axum::http::HeaderName;
use bytes::Bytes;

use super::endpoints::SELECTED;
use super::messages::{
    AppendAction, BodyMutation, CommonReply, CommonResponse, HeaderMutation, HeaderValue,
    HeaderValueOption, HttpBody, HttpStatus, ImmediateResponse,
};
use crate::http::headers::DATA_PARALLEL_RANK;

/// Maximum body chunk size. Envoy recommends at most 64 KiB per message.
const CHUNK_BYTES_MAX: usize = 62_000;

/// Headers that tell llm-d's sidecar which prefill and encode workers to call before the decode worker.
const PREFILLER: &str = "x-prefiller-host-port";
const ENCODER: &str = "x-encoder-hosts-ports";

fn header(name: &str, value: impl Into<Bytes>) -> HeaderValueOption {
    let header = HeaderValue {
        key: name.to_owned(),
        value: String::new(),
        raw_value: value.into(),
    };
    HeaderValueOption {
        header: Some(header),
        append_action: AppendAction::Overwrite.into(),
    }
}

fn headers(set_headers: Vec<HeaderValueOption>) -> CommonReply {
    let header_mutation = Some(HeaderMutation {
        set_headers,
        remove_headers: Vec::new(),
    });
    CommonReply {
        response: Some(CommonResponse {
            header_mutation,
            ..Default::default()
        }),
    }
}

/// The workers selected for a request.
pub(super) struct Selected {
    /// Comma-separated endpoints, in order of preference.
    pub(super) endpoints: String,
    /// Data-parallel rank.
    pub(super) rank: Option<u16>,
    /// Address of the prefill worker.
    pub(super) prefiller: Option<String>,
    /// Address of the encode worker.
    pub(super) encoder: Option<String>,
    /// Request headers that must not reach the worker.
    pub(super) removed_headers: Vec<HeaderName>,
}

/// Builds the reply that routes a request to the selected workers. `body` replaces the body that Envoy has buffered.
pub(super) fn selected(selected: &Selected, body: Option<Vec<u8>>) -> CommonReply {
    let mut set_headers = vec![header(SELECTED.key, selected.endpoints.clone())];
    if let Some(rank) = selected.rank {
        set_headers.push(header(DATA_PARALLEL_RANK.as_str(), rank.to_string()));
    }
    if let Some(address) = &selected.prefiller {
        set_headers.push(header(PREFILLER, address.clone()));
    }
    if let Some(address) = &selected.encoder {
        set_headers.push(header(ENCODER, address.clone()));
    }

    // Clients must not choose these workers, so remove every forbidden header that is not overwritten above.
    let mut remove_headers = Vec::new();
    for name in selected.removed_headers.iter().map(HeaderName::as_str) {
        let mut overwritten = set_headers.iter().flat_map(|option| &option.header);
        if !overwritten.any(|header| header.key == name) {
            remove_headers.push(name.to_owned());
        }
    }

    let header_mutation = Some(HeaderMutation {
        set_headers,
        remove_headers,
    });
    CommonReply {
        response: Some(CommonResponse {
            header_mutation,
            body_mutation: body.map(|body| BodyMutation {
                body: Some(body.into()),
                streamed_response: None,
            }),
            clear_route_cache: true,
        }),
    }
}

/// Builds the reply to the response headers. The added header shows conformance tests that the picker saw the response.
pub(super) fn response_head() -> CommonReply {
    headers(vec![header("x-went-into-resp-headers", "true")])
}

/// Builds a reply that echoes a body chunk.
pub(super) fn body(chunk: HttpBody) -> CommonReply {
    let body_mutation = Some(BodyMutation {
        body: None,
        streamed_response: Some(chunk),
    });
    CommonReply {
        response: Some(CommonResponse {
            body_mutation,
            ..Default::default()
        }),
    }
}

/// Splits a body into chunks that Envoy accepts. An empty body yields one empty chunk, to preserve `end_of_stream`.
pub(super) fn split_body(mut body: HttpBody) -> impl Iterator<Item = HttpBody> {
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        let chunk = body.body.split_to(body.body.len().min(CHUNK_BYTES_MAX));
        is_done = body.body.is_empty();
        Some(HttpBody {
            body: chunk,
            end_of_stream: is_done && body.end_of_stream,
        })
    })
}

/// Converts an HTTP response into the message that makes Envoy send it to the client.
pub(super) fn immediate(response: axum::http::Response<String>) -> ImmediateResponse {
    let (head, body) = response.into_parts();
    let headers = head
        .headers
        .iter()
        .filter_map(|(name, value)| Some(header(name.as_str(), value.to_str().ok()?.to_owned())));

    ImmediateResponse {
        status: Some(HttpStatus {
            code: i32::from(head.status.as_u16()),
        }),
        headers: Some(HeaderMutation {
            set_headers: headers.collect(),
            remove_headers: Vec::new(),
        }),
        body: body.into(),
        details: "covey".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_divided_without_losing_a_byte() {
        for length in [
            0,
            1,
            CHUNK_BYTES_MAX,
            CHUNK_BYTES_MAX + 1,
            3 * CHUNK_BYTES_MAX,
        ] {
            let body: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let pieces: Vec<_> = split_body(HttpBody {
                body: body.clone().into(),
                end_of_stream: true,
            })
            .collect();
            assert_eq!(
                pieces
                    .iter()
                    .flat_map(|chunk| chunk.body.to_vec())
                    .collect::<Vec<_>>(),
                body
            );
            assert!(
                pieces
                    .iter()
                    .all(|chunk| chunk.body.len() <= CHUNK_BYTES_MAX)
            );
            let ends: Vec<_> = pieces.iter().map(|chunk| chunk.end_of_stream).collect();
            assert_eq!(
                (ends.iter().filter(|end| **end).count(), ends.last()),
                (1, Some(&true))
            );
        }
    }
}
