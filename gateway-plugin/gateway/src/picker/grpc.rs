//! The picker's gRPC services: Envoy's external processor (`ext_proc`) and the standard health check.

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
use crate::config::SharedConfig;
use crate::http::grpc::{GrpcServer, SMALL_WINDOW_BYTES};
use crate::http::outbox::ResponseKind;
use crate::lifecycle::{Lifecycle, Readiness};
use crate::proxy::frontend::Frontend;

/// Name of the service that Envoy calls.
const EXT_PROC: &str = "envoy.service.ext_proc.v3.ExternalProcessor";
/// Service names whose health check reports readiness. The empty name stands for the whole server.
const READINESS_NAMES: [&str; 4] = ["", "readiness", "inference-extension", EXT_PROC];
/// The service name whose health check reports liveness.
const LIVENESS: &str = "liveness";

/// Maximum size of a message. Envoy sends a buffered body as one message.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Maximum replies buffered per stream while Envoy is not reading.
const REPLIES_MAX: usize = 16;
/// Size limit and timeout for a health check request.
const CHECK_BYTES_MAX: usize = 256;
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the server for Envoy.
pub(crate) fn server(frontend: Arc<Frontend>) -> Arc<GrpcServer> {
    Arc::new(GrpcServer {
        config: Arc::clone(&frontend.config),
        // Use the largest window, so that a queued request cannot block others on the same connection.
        window_bytes: i32::MAX as u32,
        has_requests: true,
        handler: Box::new(move |request| Box::pin(call(Arc::clone(&frontend), request))),
    })
}

/// Returns the server for health checks. Their port has no TLS, so it serves nothing else.
pub(crate) fn health_server(config: SharedConfig, lifecycle: Arc<Lifecycle>) -> Arc<GrpcServer> {
    Arc::new(GrpcServer {
        config,
        window_bytes: SMALL_WINDOW_BYTES,
        has_requests: false,
        handler: Box::new(move |request| Box::pin(check(Arc::clone(&lifecycle), request))),
    })
}

/// Handles a call on the main port, which serves health checks as well as `ext_proc`.
async fn call(frontend: Arc<Frontend>, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path().strip_prefix('/');
    if path.and_then(|path| path.split_once('/')) != Some((EXT_PROC, "Process")) {
        return check(Arc::clone(&frontend.lifecycle), request).await;
    }

    let mut grpc = Grpc::new(ProstCodec::<ProcessingResponse, ProcessingRequest>::default())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let mut response = grpc.streaming(Process(frontend), request).await;
    response.extensions_mut().insert(ResponseKind::Replies);
    response
}

/// Handles a health check, and rejects any other method.
async fn check(lifecycle: Arc<Lifecycle>, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    if path != "/grpc.health.v1.Health/Check" {
        let message = format!("this picker port has no method {path:.200}");
        return Status::unimplemented(message).into_http();
    }

    let mut grpc = Grpc::new(ProstCodec::default()).max_decoding_message_size(CHECK_BYTES_MAX);
    let response = timeout(CHECK_TIMEOUT, grpc.unary(Check(lifecycle), request)).await;
    response.unwrap_or_else(|_| Status::deadline_exceeded("the message is incomplete").into_http())
}

/// The `ext_proc` service. Each call is a stream for one HTTP request, and runs in a separate task.
struct Process(Arc<Frontend>);

impl StreamingService<ProcessingRequest> for Process {
    type Response = ProcessingResponse;
    type ResponseStream = ReceiverStream<Result<ProcessingResponse, Status>>;
    type Future = Ready<Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<ProcessingRequest>>) -> Self::Future {
        let (replies, receiver) = mpsc::channel(REPLIES_MAX);
        tokio::spawn(Exchange::new(Arc::clone(&self.0), replies).run(request.into_inner()));
        ready(Ok(tonic::Response::new(ReceiverStream::new(receiver))))
    }
}

/// The `grpc.health.v1.Health` service.
struct Check(Arc<Lifecycle>);

impl UnaryService<HealthCheckRequest> for Check {
    type Response = HealthCheckResponse;
    type Future = Ready<Result<tonic::Response<HealthCheckResponse>, Status>>;

    fn call(&mut self, request: tonic::Request<HealthCheckRequest>) -> Self::Future {
        let service = request.get_ref().service.as_str();
        let is_healthy = match service {
            LIVENESS => true,
            _ if READINESS_NAMES.contains(&service) => self.0.readiness() == Readiness::Ready,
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
