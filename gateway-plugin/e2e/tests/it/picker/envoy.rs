//! [`Envoy`]: calls a picker as Envoy does.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use covey_gateway::picker::messages::{
    BodyMode, HeaderMap, HeaderValue, HealthCheckRequest, HealthCheckResponse, HttpBody,
    HttpHeaders, Metadata, Part, ProcessingRequest, ProcessingResponse, ProtocolConfiguration,
    Reply, ServingStatus,
};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::kit::*;

const ENDPOINT: &str = "x-gateway-destination-endpoint";
const SERVED: &str = "x-gateway-destination-endpoint-served";
pub(super) const SUBSET: &str = "x-gateway-destination-endpoint-subset";

/// Returns a gRPC client with its own connection.
macro_rules! grpc {
    ($address:expr) => {{
        let stream = TcpStream::connect($address)
            .await
            .expect("the picker listens");
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (sender, connection) = handshake.expect("HTTP/2");
        tokio::spawn(connection);
        let origin = format!("http://{}", $address).parse().expect("a URI");
        let service = service_fn(move |request| sender.clone().send_request(request));
        let mut grpc = Grpc::with_origin(service, origin)
            .max_decoding_message_size(64 << 20)
            .max_encoding_message_size(64 << 20);
        grpc.ready().await.expect("connected");
        grpc
    }};
}

/// A request in Envoy: its parts, and the replies of the picker.
pub(super) struct Envoy {
    parts: mpsc::Sender<ProcessingRequest>,
    replies: Streaming<ProcessingResponse>,
}

impl Envoy {
    pub(super) async fn new(picker: &TestGateway) -> Self {
        Self::at(picker.running.listen())
            .await
            .expect("the method exists")
    }

    pub(super) async fn at(address: SocketAddr) -> Result<Self, Code> {
        let (parts, sent) = mpsc::channel(1_000);
        let path = "/envoy.service.ext_proc.v3.ExternalProcessor/Process"
            .parse()
            .expect("a path");
        let codec = ProstCodec::<ProcessingRequest, ProcessingResponse>::default();
        let call = grpc!(address)
            .streaming(tonic::Request::new(ReceiverStream::new(sent)), path, codec)
            .await;
        Ok(Self {
            parts,
            replies: call.map_err(|status| status.code())?.into_inner(),
        })
    }

    pub(super) async fn send(&self, part: Part) {
        self.send_with(part, None, None).await;
    }

    pub(super) async fn send_with(
        &self,
        part: Part,
        metadata: Option<(&str, &str, &str)>,
        mode: Option<BodyMode>,
    ) {
        let metadata_context = metadata.map(|(namespace, key, text)| {
            let fields = [(
                key.to_owned(),
                Value {
                    kind: Some(Kind::StringValue(text.to_owned())),
                },
            )]
            .into();
            Metadata {
                filter_metadata: [(namespace.to_owned(), Struct { fields })].into(),
            }
        });
        let protocol_config = mode.map(|mode| ProtocolConfiguration {
            request_body_mode: mode.into(),
            response_body_mode: BodyMode::Streamed.into(),
        });
        let message = ProcessingRequest {
            part: Some(part),
            metadata_context,
            observability_mode: false,
            protocol_config,
        };
        self.parts.send(message).await.expect("the picker reads");
    }

    pub(super) async fn reply(&mut self) -> ProcessingResponse {
        self.replies
            .message()
            .await
            .expect("no error")
            .expect("a reply")
    }

    /// Sends a whole request in the mode `FULL_DUPLEX_STREAMED`. Returns the selected endpoints, or the status of an
    /// error.
    pub(super) async fn request(
        &mut self,
        body: &[u8],
        subset: Option<&str>,
    ) -> Result<Vec<String>, i32> {
        self.send_with(
            head(body.is_empty()),
            subset.map(|text| ("envoy.lb.subset_hint", SUBSET, text)),
            None,
        )
        .await;
        if !body.is_empty() {
            // Two pieces, as in case 7.
            let (first, second) = body.split_at(body.len() / 2);
            self.send(Part::RequestBody(piece(first, false))).await;
            self.send(Part::RequestBody(piece(second, true))).await;
        }
        let reply = self.reply().await;
        let endpoints = selected(&reply)?;
        if !body.is_empty() {
            assert_eq!(self.request_body().await, body, "the body changed");
        }
        Ok(endpoints)
    }

    /// Receives the request body that the picker sends back.
    pub(super) async fn request_body(&mut self) -> Vec<u8> {
        let mut body = Vec::new();
        loop {
            let Some(Reply::RequestBody(reply)) = self.reply().await.reply else {
                panic!("not a body")
            };
            let mutation = reply
                .response
                .and_then(|response| response.body_mutation)
                .expect("a piece");
            let piece = mutation.streamed_response.expect("a piece");
            assert!(
                piece.body.len() <= 64 << 10,
                "Envoy limits the size of messages"
            );
            body.extend_from_slice(&piece.body);
            if piece.end_of_stream {
                return body;
            }
        }
    }

    /// Sends a streamed response. `served` is the endpoint that Envoy reports.
    pub(super) async fn respond(&mut self, status: &str, served: Option<&str>) {
        let head = Part::ResponseHeaders(headers(&[(":status", status)], false));
        self.send_with(head, served.map(|text| ("envoy.lb", SERVED, text)), None)
            .await;
        let Some(Reply::ResponseHeaders(_)) = self.reply().await.reply else {
            panic!("not a head")
        };
        let text = delta("hello") + &finish("stop");
        self.send(Part::ResponseBody(piece(text.as_bytes(), true)))
            .await;
        let Some(Reply::ResponseBody(_)) = self.reply().await.reply else {
            panic!("not a body")
        };
    }
}

pub(super) fn headers(pairs: &[(&str, &str)], end_of_stream: bool) -> HttpHeaders {
    let header = |(key, value): &(&str, &str)| HeaderValue {
        key: (*key).to_owned(),
        value: String::new(),
        raw_value: value.as_bytes().to_vec().into(),
    };
    HttpHeaders {
        headers: Some(HeaderMap {
            headers: pairs.iter().map(header).collect(),
        }),
        end_of_stream,
    }
}

pub(super) fn head(has_no_body: bool) -> Part {
    let pairs = [
        (":method", "POST"),
        (":path", "/v1/chat/completions"),
        ("content-type", "application/json"),
    ];
    Part::RequestHeaders(headers(&pairs, has_no_body))
}

pub(super) fn piece(body: &[u8], end_of_stream: bool) -> HttpBody {
    HttpBody {
        body: body.to_vec().into(),
        end_of_stream,
    }
}

/// Returns the endpoints in the header of a reply, which must equal those in the metadata, or the status of an error.
pub(super) fn selected(response: &ProcessingResponse) -> Result<Vec<String>, i32> {
    let reply = match response.reply.clone().expect("a reply") {
        Reply::RequestHeaders(reply) | Reply::RequestBody(reply) => reply,
        Reply::Immediate(error) => {
            assert!(
                error.body.starts_with(b"{\"error\""),
                "an error in the form of the API"
            );
            return Err(error.status.expect("a status").code);
        }
        other @ (Reply::ResponseHeaders(_)
        | Reply::ResponseBody(_)
        | Reply::RequestTrailers(_)
        | Reply::ResponseTrailers(_)) => panic!("not a selection: {other:?}"),
    };
    let changes = reply.response.expect("changes");
    assert!(changes.clear_route_cache);
    let headers = changes.header_mutation.expect("headers").set_headers;
    let header = headers.iter().find_map(|option| {
        option
            .header
            .as_ref()
            .filter(|header| header.key == ENDPOINT)
    });
    let header = String::from_utf8(header.expect("the header").raw_value.to_vec()).expect("text");
    let metadata = response.dynamic_metadata.as_ref().expect("metadata").fields["envoy.lb"]
        .kind
        .clone();
    let Some(Kind::StructValue(metadata)) = metadata else {
        panic!("not a map")
    };
    assert_eq!(
        metadata.fields[ENDPOINT].kind,
        Some(Kind::StringValue(header.clone()))
    );
    Ok(header.split(',').map(str::to_owned).collect())
}

/// Returns the headers that a reply sets, and the names of those that it removes.
pub(super) fn changed_headers(
    response: ProcessingResponse,
) -> (BTreeMap<String, String>, Vec<String>) {
    let Some(Reply::RequestHeaders(reply)) = response.reply else {
        panic!("not a head")
    };
    let changes = reply
        .response
        .and_then(|response| response.header_mutation)
        .expect("headers");
    let text = |value: HeaderValue| String::from_utf8(value.raw_value.to_vec()).expect("text");
    let set = changes
        .set_headers
        .into_iter()
        .filter_map(|option| option.header);
    (
        set.map(|header| (header.key.clone(), text(header)))
            .collect(),
        changes.remove_headers,
    )
}

pub(super) async fn health(address: SocketAddr, service: &str) -> Result<ServingStatus, Code> {
    let codec = ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let request = tonic::Request::new(HealthCheckRequest {
        service: service.to_owned(),
    });
    let path = "/grpc.health.v1.Health/Check".parse().expect("a path");
    let reply: Result<tonic::Response<HealthCheckResponse>, Status> =
        grpc!(address).unary(request, path, codec).await;
    reply
        .map(|reply| reply.into_inner().status())
        .map_err(|status| status.code())
}
