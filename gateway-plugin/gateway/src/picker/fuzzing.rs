//! Gives fuzz targets access to the private code that parses Envoy's messages.

use std::hint::black_box;

use covey_router::Limit;
use prost::Message as _;

use super::endpoints::{Subset, served};
use super::messages::{Part, ProcessingRequest};
use super::received::Received;
use crate::http::budget::Budget;
use crate::http::request_id::RequestIds;
use crate::http::{headers, routes};

/// The body memory budget, small enough for short inputs to exhaust it.
const MEMORY: Limit = Limit {
    amount: 2 << 10,
    is_multi_tenant: false,
};

/// Decodes the messages of one stream, and parses their headers, bodies and metadata.
///
/// # Panics
/// If a request leaks part of the memory budget.
pub fn read_messages<'a>(messages: impl Iterator<Item = &'a [u8]>) {
    let memory = Budget::new(MEMORY);
    let mut current = None;

    for message in messages.map_while(|bytes| ProcessingRequest::decode(bytes).ok()) {
        let metadata = message.metadata_context;
        let subset = Subset::from_metadata(metadata.as_ref());
        black_box(subset.map(|subset| subset.allows("http://127.0.0.1:8000")));
        black_box(served(metadata.as_ref()));

        match (message.part, &mut current) {
            (Some(Part::RequestHeaders(head) | Part::ResponseHeaders(head)), _) => {
                let received = Received::new(&head, metadata);
                black_box((
                    routes::resolve(&received.path, &[]),
                    RequestIds::new(0).for_request(&received.headers),
                    headers::priority(&received.headers),
                ));
                current = Some(received);
            }
            (Some(Part::RequestBody(chunk) | Part::ResponseBody(chunk)), Some(received)) => {
                black_box((received.add(&memory, chunk.body), received.prefix()));
            }
            (Some(_) | None, _) => {}
        }
    }

    drop(current);
    assert_eq!(memory.used(), 0);
}
