//! [`Exchange`]: the state machine for one `ext_proc` stream, which covers one HTTP request and its response.
//!
//! Envoy sends the headers, body chunks and trailers of the request, and then those of the response. When the picker
//! selects a worker depends on how Envoy is configured to send the request body:
//!
//! | request body mode | reply to the headers | the selection is sent in the reply to |
//! |---|---|---|
//! | `FULL_DUPLEX_STREAMED` | after the whole body | the headers |
//! | `BUFFERED` | immediately | the body |
//! | others | immediately | the headers, without seeing the prompt |
//!
//! In full-duplex mode, Envoy only forwards what the picker echoes back. Bodies are echoed byte for byte, except for
//! fields that clients may not set. The prompt is recorded as cached on the endpoint that actually served it (I6).

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::endpoints;
use super::messages::{
    BodyMode, CommonReply, HttpBody, HttpHeaders, Metadata, Part, ProcessingRequest,
    ProcessingResponse, Reply,
};
use super::pick::{Picked, pick};
use super::received::Received;
use super::replies;
use crate::http::fault::Fault;
use crate::http::routes;
use crate::proxy::frontend::Frontend;
use crate::telemetry::arrival::Arrival;
use crate::telemetry::record::RequestRecord;

/// The stream is over: Envoy closed it, or the picker responded to the client directly.
struct Closed;

/// One HTTP request.
pub(super) struct Exchange {
    frontend: Arc<Frontend>,
    replies: Sender<Result<ProcessingResponse, Status>>,
    request_mode: BodyMode,
    response_mode: BodyMode,
    /// The request's telemetry, from its headers until the end of the response.
    record: Option<Arc<RequestRecord>>,
    /// The request, until a worker is selected.
    received: Option<Received>,
    /// Request body bytes received so far.
    body_bytes: u64,
    /// The selected worker, until the end of the response.
    picked: Option<Picked>,
    /// Whether response headers with a success status have arrived.
    has_success_status: bool,
}

impl Exchange {
    pub(super) fn new(
        frontend: Arc<Frontend>,
        replies: Sender<Result<ProcessingResponse, Status>>,
    ) -> Self {
        Self {
            frontend,
            replies,
            request_mode: BodyMode::FullDuplexStreamed,
            response_mode: BodyMode::FullDuplexStreamed,
            record: None,
            received: None,
            body_bytes: 0,
            picked: None,
            has_success_status: false,
        }
    }

    /// Handles Envoy's messages until the stream closes or the first token times out.
    pub(super) async fn run(
        mut self,
        parts: impl Stream<Item = Result<ProcessingRequest, Status>>,
    ) {
        let mut parts = pin!(parts);
        loop {
            let deadline = self.deadline();
            let message = tokio::select! {
                biased;
                message = parts.next() => message,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => return self.time_out().await,
            };
            let Some(Ok(message)) = message else { break };

            if let Some(config) = &message.protocol_config {
                self.request_mode = config.request_body_mode();
                self.response_mode = config.response_body_mode();
            }
            if message.observability_mode {
                // Envoy would ignore the selection.
                break;
            }

            let Some(part) = message.part else { continue };
            if self.handle(part, message.metadata_context).await.is_err() {
                break;
            }
        }

        // If Envoy does not send response bodies, closing the stream is the only sign that the response is complete.
        if self.has_success_status
            && self.response_mode == BodyMode::None
            && let Some(mut picked) = self.picked.take()
        {
            picked.observer.end();
        }
    }

    /// Dispatches one message to its handler. Trailers also mark the end of a body.
    async fn handle(&mut self, part: Part, metadata: Option<Metadata>) -> Result<(), Closed> {
        match part {
            Part::RequestHeaders(head) => self.on_request_headers(&head, metadata).await,
            Part::RequestBody(body) => self.on_request_body(body).await,
            Part::RequestTrailers(_) => {
                if self.request_mode == BodyMode::FullDuplexStreamed {
                    self.select_after_body(false).await?;
                }
                self.reply(Reply::RequestTrailers(Default::default())).await
            }
            Part::ResponseHeaders(head) => self.on_response_headers(&head, metadata.as_ref()).await,
            Part::ResponseBody(body) => self.on_response_body(body).await,
            Part::ResponseTrailers(_) => {
                self.end();
                self.reply(Reply::ResponseTrailers(Default::default()))
                    .await
            }
        }
    }

    async fn reply(&self, reply: Reply) -> Result<(), Closed> {
        self.send(ProcessingResponse {
            reply: Some(reply),
            dynamic_metadata: None,
        })
        .await
    }

    async fn send(&self, response: ProcessingResponse) -> Result<(), Closed> {
        self.replies.send(Ok(response)).await.map_err(|_| Closed)
    }

    /// Starts a request. Selects a worker immediately, unless Envoy is going to send the complete body.
    async fn on_request_headers(
        &mut self,
        head: &HttpHeaders,
        metadata: Option<Metadata>,
    ) -> Result<(), Closed> {
        let received = Received::new(head, metadata);
        let route = routes::resolve(&received.path, &self.frontend.config.load().allowed_paths);
        let arrival = Arrival {
            method: &received.method,
            path: &received.path,
            route,
            headers: &received.headers,
            peer: None,
            failed_authentication: false,
        };
        self.record = Some(RequestRecord::start(
            &self.frontend.telemetry,
            &arrival,
            self.frontend.identify(None, &received.headers),
        ));
        self.check_size(received.content_length().unwrap_or_default())
            .await?;

        if head.end_of_stream {
            self.select_worker(received, Reply::RequestHeaders).await?;
            return Ok(());
        }

        match self.request_mode {
            BodyMode::FullDuplexStreamed => {
                self.received = Some(received);
                Ok(())
            }
            BodyMode::Buffered => {
                self.received = Some(received);
                self.reply(Reply::RequestHeaders(Default::default())).await
            }
            // In these modes, the picker cannot wait for the whole prompt.
            BodyMode::None | BodyMode::Streamed | BodyMode::BufferedPartial => {
                self.select_worker(received, Reply::RequestHeaders).await?;
                Ok(())
            }
        }
    }

    /// Buffers a body chunk, and selects a worker once the body is complete or the memory budget is exhausted.
    async fn on_request_body(&mut self, body: HttpBody) -> Result<(), Closed> {
        self.body_bytes += body.body.len() as u64;
        self.check_size(self.body_bytes).await?;

        let is_full_duplex = self.request_mode == BodyMode::FullDuplexStreamed;
        let Some(received) = &mut self.received else {
            // A worker has already been selected, so pass the chunk through.
            return if is_full_duplex {
                self.echo_body(body, Reply::RequestBody).await
            } else {
                self.reply(Reply::RequestBody(Default::default())).await
            };
        };

        let is_last = body.end_of_stream;
        let has_memory = received.add(&self.frontend.budgets.memory, body.body);
        if is_full_duplex {
            if is_last || !has_memory {
                self.select_after_body(is_last).await?;
            }
        } else if let Some(received) = self.received.take() {
            // In buffered mode, this message contains the whole body.
            self.select_worker(received, Reply::RequestBody).await?;
        }
        Ok(())
    }

    /// In full-duplex mode, selects a worker and echoes the buffered body, unless that has already happened. `is_last`
    /// means that nothing follows the buffered part.
    async fn select_after_body(&mut self, is_last: bool) -> Result<(), Closed> {
        let Some(received) = self.received.take() else {
            return Ok(());
        };
        let chunks = self.select_worker(received, Reply::RequestHeaders).await?;

        let count = chunks.len();
        for (index, body) in chunks.into_iter().enumerate() {
            let end_of_stream = is_last && index + 1 == count;
            self.echo_body(
                HttpBody {
                    body,
                    end_of_stream,
                },
                Reply::RequestBody,
            )
            .await?;
        }
        Ok(())
    }

    /// Rejects the request if its body is too large.
    async fn check_size(&self, body_bytes: u64) -> Result<(), Closed> {
        if body_bytes <= self.frontend.config.load().limits.body_size {
            return Ok(());
        }

        if let Some(record) = &self.record {
            record.rejected(Fault::BodyTooLarge);
        }
        Err(self.respond_locally(Fault::BodyTooLarge.response()).await)
    }

    /// Echoes body data to Envoy, split into messages of an acceptable size.
    async fn echo_body(
        &self,
        body: HttpBody,
        reply: fn(CommonReply) -> Reply,
    ) -> Result<(), Closed> {
        for chunk in replies::split_body(body) {
            self.reply(reply(replies::body(chunk))).await?;
        }
        Ok(())
    }

    /// Selects a worker and sends its endpoint in the given kind of `reply`, or responds to the client directly.
    /// Returns the body chunks that the caller must echo in full-duplex mode.
    async fn select_worker(
        &mut self,
        received: Received,
        reply: fn(CommonReply) -> Reply,
    ) -> Result<Vec<Bytes>, Closed> {
        let replies = self.replies.clone();
        let record = self.record.clone().ok_or(Closed)?;
        let keeps_body = self.request_mode == BodyMode::FullDuplexStreamed;

        // The request may queue, so stop waiting if Envoy cancels it.
        let picked = tokio::select! {
            picked = pick(&self.frontend, &record, received, keeps_body) => picked,
            () = replies.closed() => return Err(Closed),
        };
        let (picked, selected, body) = match picked {
            Ok(selection) => selection,
            Err(response) => return Err(self.respond_locally(*response).await),
        };
        self.picked = Some(picked);

        // In buffered mode, an edited body replaces Envoy's copy as part of this reply.
        let replacement = (body.is_edited && !keeps_body).then(|| body.chunks.concat());
        self.send(ProcessingResponse {
            reply: Some(reply(replies::selected(&selected, replacement))),
            dynamic_metadata: Some(endpoints::selected(&selected.endpoints)),
        })
        .await?;
        Ok(body.chunks)
    }

    /// Makes Envoy send `response` to the client instead of a worker's response, which ends the stream.
    async fn respond_locally(&self, mut response: axum::http::Response<String>) -> Closed {
        if let Some(record) = &self.record {
            record.adapt_to_api(&mut response);
            record.responded(response.status().as_u16());
        }
        let _closed = self
            .reply(Reply::Immediate(replies::immediate(response)))
            .await;
        Closed
    }

    /// Returns the time by which the first token must arrive.
    fn deadline(&self) -> Option<Instant> {
        // If Envoy does not send response bodies, the picker will never see a token, so the headers have to suffice.
        if self.has_success_status && self.response_mode == BodyMode::None {
            return None;
        }

        let picked = self.picked.as_ref()?;
        if picked.observer.awaits_first_token() {
            picked.deadline
        } else {
            None
        }
    }

    /// Fails a request whose first token is overdue. If the response has already started, Envoy resets it.
    async fn time_out(&mut self) {
        if let Some(mut picked) = self.picked.take() {
            picked.observer.failed(
                Fault::FirstTokenTimeout,
                &"the worker sent no token within limits.first_token_timeout",
            );
        }
        self.respond_locally(Fault::FirstTokenTimeout.response())
            .await;
    }

    /// Records the response status and the endpoint that served the request.
    async fn on_response_headers(
        &mut self,
        head: &HttpHeaders,
        metadata: Option<&Metadata>,
    ) -> Result<(), Closed> {
        let received = Received::new(head, None);
        if let Some(record) = &self.record {
            record.responded(received.status().as_u16());
        }
        if let Some(picked) = &mut self.picked {
            picked.responded(
                endpoints::served(metadata),
                received.status(),
                &received.headers,
            );
            self.has_success_status = received.status().is_success();
        }

        if head.end_of_stream {
            self.end();
        }
        self.reply(Reply::ResponseHeaders(replies::response_head()))
            .await
    }

    /// Observes a response chunk and lets it through unchanged.
    async fn on_response_body(&mut self, body: HttpBody) -> Result<(), Closed> {
        if let Some(picked) = &mut self.picked {
            picked.observer.on_data(&body.body, body.end_of_stream);
        }
        if body.end_of_stream {
            self.end();
        }

        if self.response_mode == BodyMode::FullDuplexStreamed {
            self.echo_body(body, Reply::ResponseBody).await
        } else {
            self.reply(Reply::ResponseBody(Default::default())).await
        }
    }

    /// Records that the response is complete, and releases its worker.
    fn end(&mut self) {
        self.record = None;
        if let Some(mut picked) = self.picked.take() {
            picked.observer.end();
        }
    }
}
