//! Messages of Envoy's external processing protocol (`envoy.service.ext_proc.v3`) and of gRPC's health protocol.
//!
//! Only the fields that a picker reads or writes are here. Others are skipped when a message is read.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost_types::Struct;

/// A part of an HTTP request or response, from Envoy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessingRequest {
    /// The part.
    #[prost(oneof = "Part", tags = "2, 3, 4, 5, 6, 7")]
    pub part: Option<Part>,
    /// Metadata of the request in Envoy.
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
    /// Head of the request.
    #[prost(message, tag = "2")]
    RequestHeaders(HttpHeaders),
    /// Head of the response.
    #[prost(message, tag = "3")]
    ResponseHeaders(HttpHeaders),
    /// Piece of the request body.
    #[prost(message, tag = "4")]
    RequestBody(HttpBody),
    /// Piece of the response body.
    #[prost(message, tag = "5")]
    ResponseBody(HttpBody),
    /// Trailers of the request.
    #[prost(message, tag = "6")]
    RequestTrailers(HttpTrailers),
    /// Trailers of the response.
    #[prost(message, tag = "7")]
    ResponseTrailers(HttpTrailers),
}

/// Metadata by the name of the filter that wrote it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Metadata {
    /// The metadata.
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
    /// It does not send it.
    None = 0,
    /// In pieces. Each must be answered before the next one.
    Streamed = 1,
    /// As a whole.
    Buffered = 2,
    /// As a whole, up to a limit.
    BufferedPartial = 3,
    /// In pieces, and the picker sends it back.
    FullDuplexStreamed = 4,
}

/// Head of a request or response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpHeaders {
    /// The headers.
    #[prost(message, optional, tag = "1")]
    pub headers: Option<HeaderMap>,
    /// Whether there is no body.
    #[prost(bool, tag = "3")]
    pub end_of_stream: bool,
}

/// Headers in their order.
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

/// Piece of a body.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpBody {
    /// The piece.
    #[prost(bytes = "bytes", tag = "1")]
    pub body: Bytes,
    /// Whether the request or response ends with it.
    #[prost(bool, tag = "2")]
    pub end_of_stream: bool,
}

/// Trailers, which a picker does not read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HttpTrailers {}

/// Reply to a part.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessingResponse {
    /// The reply.
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub reply: Option<Reply>,
    /// Metadata for Envoy's load balancer.
    #[prost(message, optional, tag = "8")]
    pub dynamic_metadata: Option<Struct>,
}

/// Reply to a part.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Reply {
    /// To the head of the request.
    #[prost(message, tag = "1")]
    RequestHeaders(CommonReply),
    /// To the head of the response.
    #[prost(message, tag = "2")]
    ResponseHeaders(CommonReply),
    /// To the request body.
    #[prost(message, tag = "3")]
    RequestBody(CommonReply),
    /// To the response body.
    #[prost(message, tag = "4")]
    ResponseBody(CommonReply),
    /// To the trailers of the request.
    #[prost(message, tag = "5")]
    RequestTrailers(TrailersReply),
    /// To the trailers of the response.
    #[prost(message, tag = "6")]
    ResponseTrailers(TrailersReply),
    /// Response to the client instead of forwarding the request.
    #[prost(message, tag = "7")]
    Immediate(ImmediateResponse),
}

/// Reply to a head or a body.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommonReply {
    /// The changes.
    #[prost(message, optional, tag = "1")]
    pub response: Option<CommonResponse>,
}

/// Reply to trailers, which a picker does not change.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TrailersReply {}

/// Changes of a request or response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommonResponse {
    /// Changes of the headers.
    #[prost(message, optional, tag = "2")]
    pub header_mutation: Option<HeaderMutation>,
    /// Changes of the body.
    #[prost(message, optional, tag = "3")]
    pub body_mutation: Option<BodyMutation>,
    /// Whether Envoy selects the route again.
    #[prost(bool, tag = "5")]
    pub clear_route_cache: bool,
}

/// Changes of headers.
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
    /// It stays.
    AddIfAbsent = 1,
    /// It is replaced.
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
    /// Its status.
    #[prost(message, optional, tag = "1")]
    pub status: Option<HttpStatus>,
    /// Its headers.
    #[prost(message, optional, tag = "2")]
    pub headers: Option<HeaderMutation>,
    /// Its body.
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

/// Question whether a service is healthy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckRequest {
    /// Name of the service.
    #[prost(string, tag = "1")]
    pub service: String,
}

/// Health of a service.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HealthCheckResponse {
    /// The health.
    #[prost(enumeration = "ServingStatus", tag = "1")]
    pub status: i32,
}

/// Health of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ServingStatus {
    /// It is not known.
    Unknown = 0,
    /// It can be used.
    Serving = 1,
    /// It cannot be used.
    NotServing = 2,
}
