//! [`Exchange`]: one HTTP request that Envoy forwards, from its head to the end of the response.
//!
//! Envoy sends the parts of the request, and then those of the response. Each part gets a reply. The worker is selected when the whole body
//! has arrived:
//!
//! | mode of the request body | reply to the head | the selection is in the reply to |
//! |---|---|---|
//! | `FULL_DUPLEX_STREAMED` | after the body | the head |
//! | `BUFFERED` | at once | the body |
//! | others | at once, by load | the head |
//!
//! Bodies are sent back byte for byte. A placement is recorded for the endpoint that served the request (I6).

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use covey::fleet::Role;
use covey::request::Api;
use covey::{Choice, End, Hints, Prompt};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc::Sender;
use tonic::Status;
use tracing::debug;

use super::endpoints::{self, Subset, endpoint};
use super::messages::{
    BodyMode, CommonReply, HttpBody, HttpHeaders, Metadata, Part, ProcessingRequest,
    ProcessingResponse, Reply,
};
use super::received::Received;
use super::replies::{self, Selected};
use crate::app::gateway::Gateway;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;
use crate::http::{headers, routes};
use crate::proxy::observer::Observer;
use crate::proxy::prompt;
use crate::proxy::select::{holder, record, select, session};
use crate::telemetry::trace::Trace;

/// Header with endpoints that are allowed, for tests of the extension. It applies if the metadata contain none.
const TEST_SUBSET: &str = "test-epp-endpoint-selection";
/// Maximum number of endpoints that Envoy tries.
const ENDPOINTS_MAX: usize = 4;

/// Types of content for which a request needs an encode worker.
const MEDIA: [&str; 4] = [
    "\"image_url\"",
    "\"video_url\"",
    "\"audio_url\"",
    "\"input_audio\"",
];

/// Envoy has closed the stream.
struct Closed;

/// One HTTP request.
pub(super) struct Exchange {
    gateway: Arc<Gateway>,
    replies: Sender<Result<ProcessingResponse, Status>>,
    request_mode: BodyMode,
    response_mode: BodyMode,
    /// The request, until a worker is selected.
    received: Option<Received>,
    /// Present from the selection to the end of the response.
    picked: Option<Picked>,
    /// Whether the head of a successful response has arrived.
    is_answered: bool,
}

/// A request with a selected worker.
struct Picked {
    observer: Observer,
    id: RequestId,
    prompt: Arc<Prompt>,
    trace: Trace,
    /// The first endpoint that Envoy tries.
    first: Option<SocketAddr>,
    /// The request at its prefill worker and at its encode worker, until the response starts.
    before: [Option<Choice>; 2],
}

impl Exchange {
    pub(super) fn new(
        gateway: Arc<Gateway>,
        replies: Sender<Result<ProcessingResponse, Status>>,
    ) -> Self {
        Self {
            gateway,
            replies,
            request_mode: BodyMode::FullDuplexStreamed,
            response_mode: BodyMode::FullDuplexStreamed,
            received: None,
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
        while let Some(Ok(message)) = parts.next().await {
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
        if head.end_of_stream {
            return self.select_for(received, Reply::RequestHeaders).await;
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
            BodyMode::None | BodyMode::Streamed | BodyMode::BufferedPartial => {
                self.select_for(received, Reply::RequestHeaders).await
            }
        }
    }

    async fn request_body(&mut self, body: HttpBody) -> Result<(), Closed> {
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
        let has_memory = received.add(&self.gateway.body_memory.load(), body.body);
        if !is_streamed {
            let Some(received) = self.received.take() else {
                return Ok(());
            };
            return self.select_for(received, Reply::RequestBody).await;
        }
        if is_last || !has_memory {
            self.select_after_body(is_last).await
        } else {
            Ok(())
        }
    }

    /// Selects the worker for a streamed request, and sends the body back. Nothing happens if the worker is selected already.
    async fn select_after_body(&mut self, is_last: bool) -> Result<(), Closed> {
        let Some(received) = self.received.take() else {
            return Ok(());
        };
        let pieces = received.pieces(is_last);
        self.select_for(received, Reply::RequestHeaders).await?;
        for body in pieces {
            self.send_back(body, Reply::RequestBody).await?;
        }
        Ok(())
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

    /// Selects a worker and replies with its endpoint, or with an error for the client.
    async fn select_for(
        &mut self,
        received: Received,
        reply: fn(CommonReply) -> Reply,
    ) -> Result<(), Closed> {
        let replies = self.replies.clone();
        let selected = tokio::select! {
            selected = self.select(received) => selected,
            () = replies.closed() => return Err(Closed),
        };
        match selected {
            Ok(selected) => {
                let response = replies::selected(&selected);
                let dynamic_metadata = Some(endpoints::selected(&selected.endpoints));
                self.send(ProcessingResponse {
                    reply: Some(reply(response)),
                    dynamic_metadata,
                })
                .await
            }
            Err(fault) => {
                self.gateway.counters().fault(fault);
                self.reply(Reply::Immediate(replies::immediate(fault)))
                    .await?;
                // Envoy sends nothing after this reply.
                Err(Closed)
            }
        }
    }

    async fn select(&mut self, mut received: Received) -> Result<Selected, Fault> {
        let gateway = &self.gateway;
        let in_flight = gateway
            .counters()
            .enter(None, gateway.config().limits.requests)
            .ok_or(Fault::Overloaded)?;
        let api = Api::ALL
            .into_iter()
            .find(|api| api.path() == routes::without_slash(&received.path));
        let body = received.body();
        let prompt = prompt::read(gateway, api, &body).await;
        let has_encoders = gateway
            .workers()
            .all()
            .iter()
            .any(|worker| worker.role == Role::Encode);
        let has_media = has_encoders && MEDIA.iter().any(|kind| contains(&body, kind.as_bytes()));
        drop(body);
        if self.request_mode != BodyMode::FullDuplexStreamed {
            // Envoy has the body.
            received.forget_body();
        }
        let Received {
            headers,
            method,
            path,
            metadata,
            ..
        } = &received;
        let trace = Trace::new(api.map_or("other", Api::path), headers);
        let id = gateway.request_ids().of(headers);
        let given = headers
            .get(TEST_SUBSET)
            .and_then(|value| value.to_str().ok());
        let subset =
            Subset::of(metadata.as_ref()).or_else(|| given.map(|given| Subset::parse([given])));
        let workers = gateway.workers();
        let excluded = endpoints::excluded(&workers, subset.as_ref());
        let response = routes::response_id(path).or_else(|| prompt.previous_response.clone());
        let only = match &response {
            Some(response) => holder(gateway, response).await,
            None => None,
        };
        let priority = headers::priority(headers)
            .or(prompt.priority)
            .unwrap_or_default();
        let waited = if *method == Method::POST {
            gateway.admission().enter(gateway, priority, 0).await
        } else {
            Duration::ZERO
        };
        if !waited.is_zero() {
            gateway
                .counters()
                .waited
                .record_us(waited.as_micros() as u64);
        }
        let session = session(&gateway.config(), headers, &prompt);
        let hints = Hints {
            session,
            only: only.as_ref(),
            exclude: &excluded,
            is_subset: true,
            ..Hints::default()
        };
        let selected = select(gateway, &id, &prompt, &hints, 1, waited, &trace);
        let (mut choice, decision) = selected.map_err(|none| {
            debug!(request_id = id.as_str(), "a request failed: {none}");
            Fault::NoWorker
        })?;
        gateway.admission().admit(gateway);
        let worker = Arc::clone(choice.worker());
        let mut list: Vec<_> = endpoint(&worker.url).into_iter().collect();
        if worker.rank.is_none() && only.is_none() {
            let mut others: Vec<_> = choice.routed().runners_up.iter().collect();
            others.sort_by_key(|other| other.score);
            let others = others
                .iter()
                .filter_map(|other| workers.find(&other.worker));
            list.extend(
                others
                    .filter(|other| other.rank.is_none())
                    .filter_map(|other| endpoint(&other.url)),
            );
            list.truncate(ENDPOINTS_MAX);
        }
        // llm-d's sidecar at the decode worker sends the request to these workers first.
        let hints = Hints {
            session,
            exclude: &excluded,
            is_subset: true,
            ..Hints::default()
        };
        let prefill = gateway.covey().route_prefill(&prompt, &hints, &mut choice);
        let encode = Hints {
            role: Role::Encode,
            ..hints
        };
        let encode = if has_media {
            gateway.covey().route(&prompt, &encode).ok()
        } else {
            None
        };
        for choice in prefill.iter().chain(&encode) {
            record(gateway, &id, &prompt, choice, 1, waited);
        }
        let address =
            |choice: &Choice| endpoint(&choice.worker().url).map(|address| address.to_string());
        let (prefiller, encoder) = (
            prefill.as_ref().and_then(address),
            encode.as_ref().and_then(address),
        );
        let first = list.first().copied();
        let observer = Observer::new(
            gateway,
            choice,
            decision.entry,
            &Arc::new(in_flight),
            &trace,
        );
        self.picked = Some(Picked {
            observer,
            id,
            prompt,
            trace,
            first,
            before: [prefill, encode],
        });
        let list: Vec<_> = list.iter().map(ToString::to_string).collect();
        Ok(Selected {
            endpoints: list.join(","),
            rank: worker.rank,
            prefiller,
            encoder,
        })
    }

    async fn response_head(
        &mut self,
        head: &HttpHeaders,
        metadata: Option<&Metadata>,
    ) -> Result<(), Closed> {
        let served = endpoints::served(metadata);
        let received = Received::new(head, None);
        let status = received.status();
        let is_elsewhere = |picked: &mut Picked| {
            served.is_some_and(|served| {
                Some(served) != picked.first && !picked.moved(&self.gateway, served)
            })
        };
        if self.picked.as_mut().is_some_and(is_elsewhere)
            && let Some(mut picked) = self.picked.take()
        {
            picked.observer.lost();
        }
        if let Some(picked) = &mut self.picked {
            self.gateway.counters().upstream_status(status.as_u16());
            picked.observer.head(status, &received.headers);
            for mut choice in std::mem::take(&mut picked.before).into_iter().flatten() {
                if status.is_success() {
                    choice.responded(status.as_u16());
                    choice.first_token();
                    choice.finished(End::Completed);
                } else if status.is_server_error() {
                    // The sidecar relays the errors of these workers, and the response does not show which worker failed.
                    choice.responded(status.as_u16());
                    choice.finished(End::Failed);
                }
            }
            self.is_answered = status.is_success();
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
        if let Some(mut picked) = self.picked.take() {
            picked.observer.end();
        }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

impl Picked {
    /// Envoy has sent the request to another worker, because the first one did not take it. Returns `false` if this picker does not have the worker.
    fn moved(&mut self, gateway: &Arc<Gateway>, served: SocketAddr) -> bool {
        let workers = gateway.workers();
        let Some(worker) = workers
            .all()
            .iter()
            .find(|worker| endpoint(&worker.url) == Some(served))
        else {
            return false;
        };
        let hints = Hints {
            only: Some(&worker.id),
            ..Hints::default()
        };
        let selected = select(
            gateway,
            &self.id,
            &self.prompt,
            &hints,
            2,
            Duration::ZERO,
            &self.trace,
        );
        let Some((choice, decision)) = selected
            .ok()
            .filter(|(choice, _)| choice.worker().id == worker.id)
        else {
            return false;
        };
        gateway.counters().retried();
        self.observer.moved(choice, decision.entry);
        true
    }
}
