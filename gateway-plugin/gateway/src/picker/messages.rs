//! Messages of Envoy's external processing protocol (`envoy.service.ext_proc.v3`) and of gRPC's health protocol.
//!
//! Only the fields that the picker uses are declared. Decoding skips all others.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost_types::Struct;

/// A part of an HTTP request or response, from Envoy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessingRequest {
    /// The headers, body chunk or trailers to process.
    #[prost(oneof = "Part", tags = "2, 3, 4, 5, 6, 7")]
    pub part: Option<Part>,
    /// Envoy's dynamic metadata for the request.
    #[prost(message, optional, tag = "8")]
    pub metadata_context: Option<Metadata>,
    /// Whether Envoy ignores replies.
    #[prost(bool, tag = "10")]
    pub observability_mode: bool,
    /// Settings of Envoy's filter, in the first message.
    #[prost(message, optional, tag = "11")]
    pub protocol_config: Option<ProtocolConfiguration>,
}

/// A part of an HTTP request or response.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Part {
    /// Request headers.
    #[prost(message, tag = "2")]
    RequestHeaders(HttpHeaders),
    /// Response headers.
    #[prost(message, tag = "3")]
    ResponseHeaders(HttpHeaders),
    /// A chunk of the request body.
    #[prost(message, tag = "4")]
    RequestBody(HttpBody),
    /// A chunk of the response body.
    #[prost(message, tag = "5")]
    ResponseBody(HttpBody),
    /// Request trailers.
    #[prost(message, tag = "6")]
    RequestTrailers(HttpTrailers),
    /// Response trailers.
    #[prost(message, tag = "7")]
    ResponseTrailers(HttpTrailers),
}

/// Envoy's dynamic metadata.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Metadata {
    /// Values by filter namespace.
    #[prost(btree_map = "string, message", tag = "1")]
    pub filter_metadata: BTreeMap<String, Struct>,
}

/// Settings of Envoy's filter.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ProtocolConfiguration {
    /// How the request body is sent.
    #[prost(enumeration = "BodyMode", tag = "1")]
    pub request_body_mode: i32,
    /// How the response body is sent.
    #[prost(enumeration = "BodyMode", tag = "2")]
    pub response_body_mode: i32,
}

/// How Envoy sends a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum BodyMode {
    /// The body is not sent.
    None = 0,
    /// The body is sent in chunks, each of which needs a reply.
    Streamed = 1,
    /// The whole body is sent in one message.
    Buffered = 2,
    /// The body is sent in one message, truncated at Envoy's buffer limit.
    BufferedPartial = 3,
    /// The body is sent in chunks, and the picker must stream it back.
    FullDuplexStreamed = 4,
}

/// Request or response headers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpHeaders {
    /// The headers.
    #[prost(message, optional, tag = "1")]
    pub headers: Option<HeaderMap>,
    /// Whether there is no body.
    #[prost(bool, tag = "3")]
    pub end_of_stream: bool,
}

/// An ordered list of headers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeaderMap {
    /// The headers.
    #[prost(message, repeated, tag = "1")]
    pub headers: Vec<HeaderValue>,
}

/// A header.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeaderValue {
    /// Name in lower case.
    #[prost(string, tag = "1")]
    pub key: String,
    /// Value, in older versions of Envoy.
    #[prost(string, tag = "2")]
    pub value: String,
    /// Value.
    #[prost(bytes = "bytes", tag = "3")]
    pub raw_value: Bytes,
}

/// A chunk of a body.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpBody {
    /// The chunk's bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub body: Bytes,
    /// Whether this chunk ends the request or response.
    #[prost(bool, tag = "2")]
    pub end_of_stream: bool,
}

/// Trailers, which a picker does not read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HttpTrailers {}

/// The picker's reply to a [`ProcessingRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessingResponse {
    /// The reply.
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub reply: Option<Reply>,
    /// Metadata for Envoy's load balancer.
    #[prost(message, optional, tag = "8")]
    pub dynamic_metadata: Option<Struct>,
}

/// The reply to a [`Part`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Reply {
    /// Reply to the request headers.
    #[prost(message, tag = "1")]
    RequestHeaders(CommonReply),
    /// Reply to the response headers.
    #[prost(message, tag = "2")]
    ResponseHeaders(CommonReply),
    /// Reply to a request body chunk.
    #[prost(message, tag = "3")]
    RequestBody(CommonReply),
    /// Reply to a response body chunk.
    #[prost(message, tag = "4")]
    ResponseBody(CommonReply),
    /// Reply to the request trailers.
    #[prost(message, tag = "5")]
    RequestTrailers(TrailersReply),
    /// Reply to the response trailers.
    #[prost(message, tag = "6")]
    ResponseTrailers(TrailersReply),
    /// Makes Envoy respond to the client instead of forwarding the request.
    #[prost(message, tag = "7")]
    Immediate(ImmediateResponse),
}

/// Reply to headers or a body chunk.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommonReply {
    /// The changes.
    #[prost(message, optional, tag = "1")]
    pub response: Option<CommonResponse>,
}

/// Reply to trailers, which a picker does not change.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TrailersReply {}

/// Changes to a request or response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommonResponse {
    /// Changes to the headers.
    #[prost(message, optional, tag = "2")]
    pub header_mutation: Option<HeaderMutation>,
    /// Changes to the body.
    #[prost(message, optional, tag = "3")]
    pub body_mutation: Option<BodyMutation>,
    /// Whether Envoy selects the route again.
    #[prost(bool, tag = "5")]
    pub clear_route_cache: bool,
}

/// Changes to headers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeaderMutation {
    /// Headers to set.
    #[prost(message, repeated, tag = "1")]
    pub set_headers: Vec<HeaderValueOption>,
    /// Names of headers to remove.
    #[prost(string, repeated, tag = "2")]
    pub remove_headers: Vec<String>,
}

/// A header to set.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeaderValueOption {
    /// The header.
    #[prost(message, optional, tag = "1")]
    pub header: Option<HeaderValue>,
    /// What happens to an existing header of this name.
    #[prost(enumeration = "AppendAction", tag = "3")]
    pub append_action: i32,
}

/// What happens to an existing header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum AppendAction {
    /// The new value is added.
    Append = 0,
    /// The existing value is kept.
    AddIfAbsent = 1,
    /// The existing value is replaced.
    Overwrite = 2,
}

/// The body that Envoy forwards. Exactly one field is set.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BodyMutation {
    /// The replacement of a buffered body.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub body: Option<Bytes>,
    /// A piece of a streamed body.
    #[prost(message, optional, tag = "3")]
    pub streamed_response: Option<HttpBody>,
}

/// Response to the client.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ImmediateResponse {
    /// The response status.
    #[prost(message, optional, tag = "1")]
    pub status: Option<HttpStatus>,
    /// The response headers.
    #[prost(message, optional, tag = "2")]
    pub headers: Option<HeaderMutation>,
    /// The response body.
    #[prost(bytes = "bytes", tag = "3")]
    pub body: Bytes,
    /// Reason, for Envoy's access log.
    #[prost(string, tag = "5")]
    pub details: String,
}

/// Status of a response.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HttpStatus {
    /// The code.
    #[prost(int32, tag = "1")]
    pub code: i32,
}

/// Asks whether a service is healthy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckRequest {
    /// Name of the service.
    #[prost(string, tag = "1")]
    pub service: String,
}

/// Health of a service.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HealthCheckResponse {
    /// The service's [`ServingStatus`].
    #[prost(enumeration = "ServingStatus", tag = "1")]
    pub status: i32,
}

/// Health of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ServingStatus {
    /// The status is unknown.
    Unknown = 0,
    /// The service is healthy.
    Serving = 1,
    /// The service is unhealthy.
    NotServing = 2,
}
