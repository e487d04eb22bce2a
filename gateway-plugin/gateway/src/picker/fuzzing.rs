//! Entry point to the decoders of Envoy's messages, for fuzz targets.

use std::hint::black_box;

use covey_router::Limit;
use prost::Message as _;

use super::endpoints::{Subset, served};
use super::messages::{Part, ProcessingRequest};
use super::received::Received;
use crate::http::budget::Budget;
use crate::http::request_id::RequestIds;
use crate::http::{headers, routes};

/// Memory for bodies. It is small, so that short inputs exceed it.
const MEMORY: Limit = Limit {
    amount: 2 << 10,
    is_shared: false,
};

/// Decodes the messages of one stream, and reads their heads, bodies and metadata.
///
/// # Panics
/// If a request does not return its memory.
pub fn read_messages<'a>(messages: impl Iterator<Item = &'a [u8]>) {
    let (memory, mut last) = (Budget::new(MEMORY), None);
    for message in messages.map_while(|bytes| ProcessingRequest::decode(bytes).ok()) {
        let metadata = message.metadata_context;
        let subset = Subset::of(metadata.as_ref());
        black_box(subset.map(|subset| subset.allows("http://127.0.0.1:8000")));
        black_box(served(metadata.as_ref()));
        match (message.part, &mut last) {
            (Some(Part::RequestHeaders(head) | Part::ResponseHeaders(head)), _) => {
                let received = Received::new(&head, metadata);
                black_box((
                    routes::of(&received.path, &[]),
                    RequestIds::new(0).of(&received.headers),
                    headers::priority(&received.headers),
                ));
                last = Some(received);
            }
            (Some(Part::RequestBody(piece) | Part::ResponseBody(piece)), Some(received)) => {
                black_box((received.add(&memory, piece.body), received.start()));
            }
            (Some(_) | None, _) => {}
        }
    }
    drop(last);
    assert_eq!(memory.used(), 0);
}
