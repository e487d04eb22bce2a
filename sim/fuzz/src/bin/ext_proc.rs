//! Fuzzes the decoding of Envoy's external processing (ext_proc) messages in the endpoint picker: protobuf, headers,
//! body chunks and metadata. Message ordering is covered by the picker's tests instead.

#![no_main]

use covey_fuzz::{MEMORY_BYTES_MAX, join, split, with_memory_limit, write_seeds};
use covey_gateway::picker::fuzzing::read_messages;
use covey_gateway::picker::messages::{
    BodyMode, HeaderMap, HeaderValue, HttpBody, HttpHeaders, Metadata, Part, ProcessingRequest,
    ProtocolConfiguration,
};
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use prost_types::{Struct, Value};

const HEADERS: [(&str, &str); 5] = [
    (":method", "POST"),
    (":path", "/v1/chat/completions?a=b"),
    (":status", "200"),
    ("content-length", "13"),
    ("x-request-id", "r-1"),
];

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || read_messages(split(input)));
});

/// Returns two valid message sequences: a request with an endpoint subset hint, and a response that says which endpoint
/// served it.
fn seeds() -> [Vec<u8>; 2] {
    let head = HttpHeaders {
        headers: Some(HeaderMap {
            headers: HEADERS.map(header).to_vec(),
        }),
        end_of_stream: false,
    };
    let body = HttpBody {
        body: r#"{"model":"m"}"#.into(),
        end_of_stream: true,
    };

    let endpoints = vec![Value::from("127.0.0.1:8000, ::1")];
    let subset = metadata("envoy.lb.subset_hint", "subset", endpoints.into());
    let served = metadata("envoy.lb", "served", "[::1]:8000".into());

    [
        join(&[
            message(Part::RequestHeaders(head.clone()), Some(subset)),
            message(Part::RequestBody(body.clone()), None),
        ]),
        join(&[
            message(Part::ResponseHeaders(head), Some(served)),
            message(Part::ResponseBody(body), None),
        ]),
    ]
}

fn header((key, value): (&str, &'static str)) -> HeaderValue {
    HeaderValue {
        key: key.to_owned(),
        value: String::new(),
        raw_value: value.into(),
    }
}

/// Builds filter metadata with a single `x-gateway-destination-endpoint-*` field.
fn metadata(namespace: &str, suffix: &str, value: Value) -> Metadata {
    let fields = [(format!("x-gateway-destination-endpoint-{suffix}"), value)].into();
    Metadata {
        filter_metadata: [(namespace.to_owned(), Struct { fields })].into(),
    }
}

fn message(part: Part, metadata_context: Option<Metadata>) -> Vec<u8> {
    let message = ProcessingRequest {
        part: Some(part),
        metadata_context,
        observability_mode: false,
        protocol_config: Some(ProtocolConfiguration {
            request_body_mode: BodyMode::FullDuplexStreamed as i32,
            response_body_mode: BodyMode::Streamed as i32,
        }),
    };
    message.encode_to_vec()
}
