//! Contents of the replies to Envoy.

use bytes::Bytes;

use super::endpoints::SELECTED;
use super::messages::{
    AppendAction, BodyMutation, CommonReply, CommonResponse, HeaderMutation, HeaderValue,
    HeaderValueOption, HttpBody, HttpStatus, ImmediateResponse,
};
use crate::http::headers::DATA_PARALLEL_RANK;

/// Maximum size of a piece of a body. Envoy recommends at most 64 KiB for a message.
const PIECE_BYTES_MAX: usize = 62_000;

/// Headers with the workers that process a request before the selected one, for llm-d's sidecar.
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

/// The workers of a request.
pub(super) struct Selected {
    /// Endpoints to try in their order, separated by commas.
    pub(super) endpoints: String,
    /// Data-parallel rank.
    pub(super) rank: Option<u16>,
    /// Address of the prefill worker.
    pub(super) prefiller: Option<String>,
    /// Address of the encode worker.
    pub(super) encoder: Option<String>,
    /// Headers that the client must not send.
    pub(super) removed_headers: Vec<&'static str>,
}

/// Returns the reply with the selected workers, and with a new body if Envoy has buffered one that was edited.
pub(super) fn selected(selected: &Selected, body: Option<Vec<u8>>) -> CommonReply {
    let mut set = vec![header(SELECTED.key, selected.endpoints.clone())];
    set.extend(
        selected
            .rank
            .map(|rank| header(DATA_PARALLEL_RANK.as_str(), rank.to_string())),
    );
    set.extend(
        selected
            .prefiller
            .clone()
            .map(|address| header(PREFILLER, address)),
    );
    set.extend(
        selected
            .encoder
            .clone()
            .map(|address| header(ENCODER, address)),
    );
    // A client must not name these workers.
    let is_set = |name: &&str| {
        set.iter()
            .filter_map(|it| it.header.as_ref())
            .any(|it| it.key == *name)
    };
    let unset = selected
        .removed_headers
        .iter()
        .copied()
        .filter(|name| !is_set(name));
    let header_mutation = Some(HeaderMutation {
        remove_headers: unset.map(str::to_owned).collect(),
        set_headers: set,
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

/// Returns the reply to the head of a response. The header shows tests of the extension that the picker has seen the
/// response.
pub(super) fn response_head() -> CommonReply {
    headers(vec![header("x-went-into-resp-headers", "true")])
}

/// Returns the reply with a piece of a body.
pub(super) fn body(piece: HttpBody) -> CommonReply {
    let body_mutation = Some(BodyMutation {
        body: None,
        streamed_response: Some(piece),
    });
    CommonReply {
        response: Some(CommonResponse {
            body_mutation,
            ..Default::default()
        }),
    }
}

/// Divides a body into pieces that Envoy accepts.
pub(super) fn pieces(mut body: HttpBody) -> impl Iterator<Item = HttpBody> {
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        let piece = body.body.split_to(body.body.len().min(PIECE_BYTES_MAX));
        is_done = body.body.is_empty();
        Some(HttpBody {
            body: piece,
            end_of_stream: is_done && body.end_of_stream,
        })
    })
}

/// Returns the response to a client whose request cannot be forwarded.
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
            PIECE_BYTES_MAX,
            PIECE_BYTES_MAX + 1,
            3 * PIECE_BYTES_MAX,
        ] {
            let body: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let pieces: Vec<_> = pieces(HttpBody {
                body: body.clone().into(),
                end_of_stream: true,
            })
            .collect();
            assert_eq!(
                pieces
                    .iter()
                    .flat_map(|piece| piece.body.to_vec())
                    .collect::<Vec<_>>(),
                body
            );
            assert!(
                pieces
                    .iter()
                    .all(|piece| piece.body.len() <= PIECE_BYTES_MAX)
            );
            let ends: Vec<_> = pieces.iter().map(|piece| piece.end_of_stream).collect();
            assert_eq!(
                (ends.iter().filter(|end| **end).count(), ends.last()),
                (1, Some(&true))
            );
        }
    }
}
