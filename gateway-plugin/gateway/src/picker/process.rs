//! [`Exchange`]: one HTTP request that Envoy forwards, from its head to the end of the response.
//!
//! Envoy sends the parts of the request, and then those of the response. Each part gets a reply. The worker is selected
//! when the whole body has arrived:
//!
//! | mode of the request body | reply to the head | the selection is in the reply to |
//! |---|---|---|
//! | `FULL_DUPLEX_STREAMED` | after the body | the head |
//! | `BUFFERED` | at once | the body |
//! | others | at once, by load | the head |
//!
//! Bodies are sent back byte for byte, except for the fields that `rules` remove.
//! A placement is recorded for the endpoint that served the request (I6).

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
use crate::telemetry::record::RequestRecord;

/// Envoy has closed the stream.
struct Closed;

/// One HTTP request.
pub(super) struct Exchange {
    frontend: Arc<Frontend>,
    replies: Sender<Result<ProcessingResponse, Status>>,
    request_mode: BodyMode,
    response_mode: BodyMode,
    /// Present from the head of the request to the end of the response.
    record: Option<Arc<RequestRecord>>,
    /// The request, until a worker is selected.
    received: Option<Received>,
    /// Size of the part of the request body that has arrived.
    body_bytes: u64,
    /// Present from the selection to the end of the response.
    picked: Option<Picked>,
    /// Whether the head of a successful response has arrived.
    is_answered: bool,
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
            is_answered: false,
        }
    }

    /// Handles all parts until Envoy closes the stream.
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
        // Without the response body, the end of the stream is the end of the request.
        if self.is_answered
            && self.response_mode == BodyMode::None
            && let Some(mut picked) = self.picked.take()
        {
            picked.observer.end();
        }
    }

    async fn handle(&mut self, part: Part, metadata: Option<Metadata>) -> Result<(), Closed> {
        match part {
            Part::RequestHeaders(head) => self.request_head(&head, metadata).await,
            Part::RequestBody(body) => self.request_body(body).await,
            Part::RequestTrailers(_) => {
                if self.request_mode == BodyMode::FullDuplexStreamed {
                    self.select_after_body(false).await?;
                }
                self.reply(Reply::RequestTrailers(Default::default())).await
            }
            Part::ResponseHeaders(head) => self.response_head(&head, metadata.as_ref()).await,
            Part::ResponseBody(body) => self.response_body(body).await,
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

    async fn request_head(
        &mut self,
        head: &HttpHeaders,
        metadata: Option<Metadata>,
    ) -> Result<(), Closed> {
        let received = Received::new(head, metadata);
        let route = routes::of(&received.path, &self.frontend.config.load().allowed_paths);
        self.record = Some(RequestRecord::start(
            &self.frontend.telemetry,
            route.api(),
            &received.headers,
            None,
        ));
        self.check_size(received.announced_bytes().unwrap_or_default())
            .await?;
        if head.end_of_stream {
            return self
                .select_for(received, Reply::RequestHeaders)
                .await
                .map(drop);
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
            // The prompt is not known.
            BodyMode::None | BodyMode::Streamed | BodyMode::BufferedPartial => self
                .select_for(received, Reply::RequestHeaders)
                .await
                .map(drop),
        }
    }

    async fn request_body(&mut self, body: HttpBody) -> Result<(), Closed> {
        self.body_bytes += body.body.len() as u64;
        self.check_size(self.body_bytes).await?;
        let is_streamed = self.request_mode == BodyMode::FullDuplexStreamed;
        let Some(received) = &mut self.received else {
            // The worker is selected already.
            return if is_streamed {
                self.send_back(body, Reply::RequestBody).await
            } else {
                self.reply(Reply::RequestBody(Default::default())).await
            };
        };
        let is_last = body.end_of_stream;
        let has_memory = received.add(&self.frontend.budgets.memory, body.body);
        if !is_streamed {
            let Some(received) = self.received.take() else {
                return Ok(());
            };
            return self
                .select_for(received, Reply::RequestBody)
                .await
                .map(drop);
        }
        if is_last || !has_memory {
            self.select_after_body(is_last).await
        } else {
            Ok(())
        }
    }

    /// Selects the worker for a streamed request, and sends the body back. Nothing happens if the worker is selected
    /// already.
    async fn select_after_body(&mut self, is_last: bool) -> Result<(), Closed> {
        let Some(received) = self.received.take() else {
            return Ok(());
        };
        let pieces = self.select_for(received, Reply::RequestHeaders).await?;
        let count = pieces.len();
        for (at, body) in pieces.into_iter().enumerate() {
            let end_of_stream = is_last && at + 1 == count;
            self.send_back(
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
        self.record
            .iter()
            .for_each(|record| record.rejected(Fault::BodyTooLarge));
        Err(self.answer(Fault::BodyTooLarge.response()).await)
    }

    async fn send_back(
        &self,
        body: HttpBody,
        reply: fn(CommonReply) -> Reply,
    ) -> Result<(), Closed> {
        for piece in replies::pieces(body) {
            self.reply(reply(replies::body(piece))).await?;
        }
        Ok(())
    }

    /// Selects a worker and replies with its endpoint, or with an error for the client. Returns the pieces of the body
    /// that have to be sent back.
    async fn select_for(
        &mut self,
        received: Received,
        reply: fn(CommonReply) -> Reply,
    ) -> Result<Vec<Bytes>, Closed> {
        let (replies, record) = (self.replies.clone(), self.record.clone().ok_or(Closed)?);
        let keeps_body = self.request_mode == BodyMode::FullDuplexStreamed;
        let picked = tokio::select! {
            picked = pick(&self.frontend, &record, received, keeps_body) => picked,
            () = replies.closed() => return Err(Closed),
        };
        match picked {
            Ok((picked, selected, body)) => {
                self.picked = Some(picked);
                let replaced = (body.is_edited && !keeps_body).then(|| body.pieces.concat());
                self.send(ProcessingResponse {
                    reply: Some(reply(replies::selected(&selected, replaced))),
                    dynamic_metadata: Some(endpoints::selected(&selected.endpoints)),
                })
                .await?;
                Ok(body.pieces)
            }
            Err(response) => Err(self.answer(*response).await),
        }
    }

    /// Gives the client a response of the picker instead of a worker's. Envoy sends nothing afterwards.
    async fn answer(&self, response: axum::http::Response<String>) -> Closed {
        if let Some(record) = &self.record {
            record.responded(response.status().as_u16());
        }
        let _closed = self
            .reply(Reply::Immediate(replies::immediate(response)))
            .await;
        Closed
    }

    /// Returns the time by which the first token must arrive.
    fn deadline(&self) -> Option<Instant> {
        // Without the response body, its head is the only sign of progress.
        let is_blind = self.is_answered && self.response_mode == BodyMode::None;
        self.picked
            .as_ref()
            .filter(|picked| picked.observer.awaits_first_token() && !is_blind)?
            .deadline
    }

    /// Ends a request without a first token. If the client has the head of a stream, Envoy resets the stream.
    async fn time_out(&mut self) {
        if let Some(mut picked) = self.picked.take() {
            picked.observer.failed(
                Fault::FirstTokenTimeout,
                &"it sent no token within limits.first_token_timeout",
            );
        }
        self.answer(Fault::FirstTokenTimeout.response()).await;
    }

    async fn response_head(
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
            self.is_answered = received.status().is_success();
        }
        if head.end_of_stream {
            self.end();
        }
        self.reply(Reply::ResponseHeaders(replies::response_head()))
            .await
    }

    async fn response_body(&mut self, body: HttpBody) -> Result<(), Closed> {
        if let Some(picked) = &mut self.picked {
            picked.observer.data(&body.body, body.end_of_stream);
        }
        if body.end_of_stream {
            self.end();
        }
        if self.response_mode == BodyMode::FullDuplexStreamed {
            self.send_back(body, Reply::ResponseBody).await
        } else {
            self.reply(Reply::ResponseBody(Default::default())).await
        }
    }

    fn end(&mut self) {
        self.record = None;
        if let Some(mut picked) = self.picked.take() {
            picked.observer.end();
        }
    }
}
