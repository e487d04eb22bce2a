//! gRPC calls of Envoy and of health checks.
//!
//! Not here: connections (`clients`), the handling of a request (`process`).

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::{Grpc, StreamingService, UnaryService};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use super::messages::{
    HealthCheckRequest, HealthCheckResponse, ProcessingRequest, ProcessingResponse, ServingStatus,
};
use super::process::Exchange;
use crate::app::gateway::{Gateway, Readiness};
use crate::http::outbox::Kind;
use crate::http::port::Port;

/// Name of the service that Envoy calls.
const EXT_PROC: &str = "envoy.service.ext_proc.v3.ExternalProcessor";
/// Names under which the health of a picker is checked. The empty one stands for the whole server.
const HEALTH_NAMES: [&str; 4] = ["", "readiness", "inference-extension", EXT_PROC];
/// Name under which the health of the process is checked.
const LIVENESS: &str = "liveness";

/// Maximum size of a message. Envoy sends a buffered body as one message.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Replies that wait for Envoy to read them.
const REPLIES_MAX: usize = 16;
/// Maximum size of a health check, and the time in which it must arrive.
const CHECK_BYTES_MAX: usize = 256;
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles a call. The port for health checks has no TLS, so it serves nothing else.
pub(crate) async fn call(
    gateway: Arc<Gateway>,
    request: Request<Incoming>,
    port: Port,
) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path();
    Ok(
        match path.strip_prefix('/').and_then(|path| path.split_once('/')) {
            Some((EXT_PROC, "Process")) if port == Port::Envoy => {
                let grpc =
                    Grpc::new(ProstCodec::<ProcessingResponse, ProcessingRequest>::default());
                let grpc = grpc
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX);
                let mut response = { grpc }.streaming(Process(gateway), request).await;
                response.extensions_mut().insert(Kind::Replies);
                response
            }
            Some(("grpc.health.v1.Health", "Check")) => {
                let mut grpc =
                    Grpc::new(ProstCodec::default()).max_decoding_message_size(CHECK_BYTES_MAX);
                let response = timeout(CHECK_TIMEOUT, grpc.unary(Check(gateway), request)).await;
                response.unwrap_or_else(|_| {
                    Status::deadline_exceeded("the message is incomplete").into_http()
                })
            }
            Some(_) | None => {
                Status::unimplemented(format!("this port of the picker has no method {path:.200}"))
                    .into_http()
            }
        },
    )
}

struct Process(Arc<Gateway>);

impl StreamingService<ProcessingRequest> for Process {
    type Response = ProcessingResponse;
    type ResponseStream = ReceiverStream<Result<ProcessingResponse, Status>>;
    type Future = Ready<Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<ProcessingRequest>>) -> Self::Future {
        let (replies, received) = mpsc::channel(REPLIES_MAX);
        tokio::spawn(Exchange::new(Arc::clone(&self.0), replies).run(request.into_inner()));
        ready(Ok(tonic::Response::new(ReceiverStream::new(received))))
    }
}

struct Check(Arc<Gateway>);

impl UnaryService<HealthCheckRequest> for Check {
    type Response = HealthCheckResponse;
    type Future = Ready<Result<tonic::Response<HealthCheckResponse>, Status>>;

    fn call(&mut self, request: tonic::Request<HealthCheckRequest>) -> Self::Future {
        let service = request.get_ref().service.as_str();
        let is_healthy = match service {
            LIVENESS => true,
            _ if HEALTH_NAMES.contains(&service) => self.0.readiness() == Readiness::Ready,
            _ => {
                return ready(Err(Status::not_found(format!(
                    "there is no service {service:?}"
                ))));
            }
        };
        let status = if is_healthy {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        ready(Ok(tonic::Response::new(HealthCheckResponse {
            status: status.into(),
        })))
    }
}
