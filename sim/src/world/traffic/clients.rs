//! The simulated clients, and the record of every request that they send.
//!
//! Each workload produces sessions, which are conversations with one or more turns. A session has at most one request
//! in flight. Rollouts, sub-agents and side calls run concurrently, so each of them is a separate session here. A *main*
//! session tracks the state of its task, and outlives the *child* sessions that it waits for.

use std::collections::{BTreeMap, VecDeque};

use super::served::{Served, TaskEnd, TaskOutcome};
use crate::kernel::Random;
use crate::scenario::Plan;
use crate::workload::{Arrivals, ClientPlan, ClientRequest, OnFailure, RequestRole, SessionStream};
use crate::world::signal::Signal;
use crate::world::timeline::{Phase, Timeline};

/// The delay before the first retry. As in OpenAI's SDK, the backoff is exponential, with up to 25% subtracted as
/// jitter.
const BACKOFF_US: u64 = 500_000;
/// How many times the backoff doubles before it levels off.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// How long an automatic warm-up takes to ramp up to full load. Full load on cold caches could trigger a congestion
/// collapse that a warm fleet would never see.
const WARMUP_RAMP_US: f64 = 30e6;

/// The state of a workload at one point in time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WorkloadGauges {
    /// Requests that are queued or running.
    pub(crate) in_flight: usize,
    /// In-flight requests that are still waiting for their first token.
    pub(crate) waiting: usize,
    pub(crate) sessions_live: usize,
    pub(crate) sessions_ended: usize,
}

/// The clients of a run.
pub(crate) struct Clients {
    /// Whether the requests come from more than one tenant.
    pub(crate) is_multi_tenant: bool,
    pub(crate) block_tokens: u32,
    /// Extra load applied to all workloads.
    pub(crate) surge_percent: i64,
    /// All requests so far, in arrival order.
    pub(crate) served: Vec<Served>,
    streams: Vec<SessionStream>,
    sessions: BTreeMap<usize, Session>,
    /// The number of running main sessions in each rollout group. An ordinary session is a group of one.
    groups: BTreeMap<usize, usize>,
    started: usize,
    jitter: Random,
}

struct Session {
    workload: usize,
    is_stream: bool,
    /// The remaining requests, starting with the current one.
    turns: VecDeque<ClientRequest>,
    /// The current request's index in [`Clients::served`], once it has been sent.
    served: Option<usize>,
    /// The worker that served the latest turn.
    last_worker: Option<usize>,
    owner: Owner,
    /// The number of child sessions that the next turn is waiting for.
    running_children: usize,
    /// The task's progress. A child session only has a copy from when it started.
    task: TaskState,
}

/// What is waiting for a session to end.
#[derive(Clone, Copy)]
enum Owner {
    /// A main session's entry in [`Clients::groups`].
    Group(usize),
    /// A child session's parent in [`Clients::sessions`].
    Parent(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskState {
    NotStarted,
    Running { started_us: u64 },
    Ended,
}

/// One attempt by a client to send a request.
#[derive(Clone)]
pub(crate) struct Sent {
    pub(crate) session: usize,
    pub(crate) workload: usize,
    /// The request's index in [`Clients::served`].
    pub(crate) served: usize,
    pub(crate) is_stream: bool,
    pub(crate) request: ClientRequest,
}

impl Clients {
    /// Creates the clients, with one session stream per workload.
    pub(crate) fn new(plan: &Plan) -> Self {
        let seed = plan.seed;
        let block_tokens = plan.block_tokens();
        let stream =
            |(workload, traffic)| SessionStream::new(traffic, workload, seed, block_tokens);

        Self {
            is_multi_tenant: plan.has_several_tenants(),
            block_tokens,
            surge_percent: 0,
            served: Vec::new(),
            streams: plan.traffic().into_iter().enumerate().map(stream).collect(),
            sessions: BTreeMap::new(),
            groups: BTreeMap::new(),
            started: 0,
            jitter: Random::new(seed, "backoff"),
        }
    }

    /// Returns the client settings for a request's workload.
    pub(crate) fn plan(&self, sent: &Sent) -> &ClientPlan {
        &self.streams[sent.workload].traffic().client
    }

    /// Returns the number of the tenant that a proxy names for this request, if any.
    pub(crate) fn named_tenant(&self, sent: &Sent) -> Option<usize> {
        let plan = self.plan(sent);
        let count = plan.named_tenants?;
        Some(plan.first_named_tenant.wrapping_add(sent.session % count))
    }

    /// Returns whether the clients are still sending new requests.
    pub(crate) fn has_arrivals(&self, timeline: &Timeline) -> bool {
        if timeline.phase == Phase::WarmUp || timeline.now_us <= timeline.faults_end_us() {
            return true;
        }

        let serving = timeline.plan.serving.as_ref();
        serving.is_some_and(|serving| serving.runs_to_end) && !self.is_done()
    }

    /// Schedules the sessions that begin in the next `for_us` microseconds.
    pub(crate) fn schedule_sessions(&mut self, timeline: &mut Timeline, for_us: u64) {
        // Skip any part of the window that lies before the start of the traffic.
        let serving = timeline.plan.serving.as_ref();
        let traffic_start_us = serving.map_or(0, |serving| serving.from_ms * 1_000);
        let from_us = timeline.now_us.max(traffic_start_us);
        let Some(for_us) = (timeline.now_us + for_us).checked_sub(from_us) else {
            return;
        };

        // During warm-up, scenario time stands still at 0 while the load ramps up.
        let elapsed_us = from_us - traffic_start_us;
        let (at_ms, ramp) = if timeline.phase == Phase::WarmUp {
            (0, (elapsed_us as f64 / WARMUP_RAMP_US).min(1.0))
        } else {
            (elapsed_us / 1_000, 1.0)
        };

        for (after_us, session) in self.start(at_ms, ramp, for_us) {
            timeline.at(from_us + after_us, Signal::Send { session });
        }
    }

    /// Starts the sessions that are due in the next `for_us` microseconds. The load is the scenario's load at `at_ms`,
    /// multiplied by `ramp` and any surge. Returns each session's delay until its first request, and its ID.
    fn start(&mut self, at_ms: u64, ramp: f64, for_us: u64) -> Vec<(u64, usize)> {
        let surge = (100 + self.surge_percent).max(0) as f64 / 100.0;
        let load_factor = |stream: &SessionStream| ramp * surge * stream.traffic().factor_at(at_ms);

        let mut due = Vec::new();
        for (workload, stream) in self.streams.iter_mut().enumerate() {
            for started in stream.advance(for_us, load_factor(stream)) {
                due.push((workload, started));
            }
        }
        while let Some(workload) = self.next_shared_workload(load_factor) {
            due.push((workload, self.streams[workload].start_after_pause()));
        }

        let mut first_requests = Vec::with_capacity(due.len());
        for (workload, started) in due {
            let group = self.started;
            self.groups.insert(group, 1 + started.other_rollouts.len());

            for turns in [started.turns].into_iter().chain(started.other_rollouts) {
                let session_id = self.add_session(Session {
                    workload,
                    is_stream: started.is_stream,
                    turns: turns.into(),
                    served: None,
                    last_worker: None,
                    owner: Owner::Group(group),
                    running_children: 0,
                    task: TaskState::NotStarted,
                });
                first_requests.push((started.after_us, session_id));
            }
        }
        first_requests
    }

    /// Stores a new session, and returns its ID.
    fn add_session(&mut self, session: Session) -> usize {
        self.started += 1;
        self.sessions.insert(self.started, session);
        self.started
    }

    fn session_mut(&mut self, session_id: usize) -> &mut Session {
        self.sessions
            .get_mut(&session_id)
            .expect("a session should outlive its requests and its children")
    }

    /// Picks the next workload for an idle client, among the workloads that share one set of closed-loop clients.
    ///
    /// The workload with the fewest sessions per client wins, which preserves the configured mix. Returns `None` if no
    /// client is idle or no workload has sessions left.
    fn next_shared_workload(&self, load_factor: impl Fn(&SessionStream) -> f64) -> Option<usize> {
        let shared = self
            .streams
            .iter()
            .enumerate()
            .filter(|(_, stream)| stream.traffic().shares_clients);
        let idle_clients: i64 = shared
            .clone()
            .map(|(_, stream)| stream.clients(load_factor(stream)) as i64 - stream.live() as i64)
            .sum();
        if idle_clients <= 0 {
            return None;
        }

        let (_, workload) = shared
            .filter(|(_, stream)| !stream.is_exhausted())
            .filter_map(|(workload, stream)| {
                // Divide in fixed point, and skip workloads that currently have no clients.
                let sessions = (stream.live() + stream.ended()) << 20;
                let per_client = sessions.checked_div(stream.clients(load_factor(stream)))?;
                Some((per_client, workload))
            })
            .min()?;
        Some(workload)
    }

    /// Returns whether the next request of a session is a retry.
    pub(crate) fn is_retrying(&self, session_id: usize) -> bool {
        self.sessions[&session_id].served.is_some()
    }

    /// Returns a session's next request. If there is none, ends the session and returns `None`.
    pub(crate) fn send(&mut self, session_id: usize, now_us: u64) -> Option<Sent> {
        let session = self.sessions.get_mut(&session_id)?;
        let Some(request) = session.turns.front().cloned() else {
            self.end_session(session_id);
            return None;
        };

        let is_first_turn = session.task == TaskState::NotStarted;
        if is_first_turn {
            session.task = TaskState::Running { started_us: now_us };
        }

        // A retry reuses the record of the first attempt.
        let form = self.streams[session.workload].traffic().client.form;
        let served = *session.served.get_or_insert_with(|| {
            self.served.push(Served {
                arrived_us: now_us,
                workload: session.workload,
                prompt_tokens: request.prompt_tokens,
                shared_tokens: request.shared_tokens.unwrap_or(request.prompt_tokens),
                output_tokens: request.output_tokens,
                sequences: form.actual_sequences(),
                is_followup: request.is_followup,
                previous_worker: session.last_worker,
                is_first_turn,
                role: request.role,
                ..Served::default()
            });
            self.served.len() - 1
        });

        Some(Sent {
            session: session_id,
            workload: session.workload,
            served,
            is_stream: session.is_stream,
            request,
        })
    }

    /// Handles the result of an attempt by retrying or moving on to the next turn. Returns the delay in microseconds
    /// and the ID of each session that acts next. `is_retryable` is whether an SDK would retry the error, if any.
    pub(crate) fn receive(
        &mut self,
        sent: &Sent,
        is_retryable: bool,
        now_us: u64,
    ) -> Vec<(u64, usize)> {
        let served = &mut self.served[sent.served];
        let traffic = self.streams[sent.workload].traffic();

        // SDKs do not retry a stream that has already delivered output.
        let has_output = sent.is_stream && served.first_token_us.is_some();
        let has_retries_left = served.retries < traffic.client.retries;
        if served.has_failed() && is_retryable && !has_output && has_retries_left {
            let backoff_us = BACKOFF_US << served.retries.min(BACKOFF_DOUBLINGS_MAX);
            served.retries += 1;
            served.failed_at_us = None;
            served.first_token_us = None;
            return vec![(backoff_us - self.jitter.below(backoff_us / 4), sent.session)];
        }

        let is_closed_loop = matches!(traffic.arrivals, Arrivals::Clients { .. });
        let served = *served;
        let session = self.session_mut(sent.session);
        if !served.has_failed() {
            session.last_worker = served.worker;
        }
        session.turns.pop_front();
        session.served = None;
        self.update_task(sent, now_us);

        let pause_us = self.pause_us(sent, now_us);
        let session = &self.sessions[&sent.session];
        let next_sessions = if !session.turns.is_empty() {
            self.prepare_turn(sent.session)
        } else if is_closed_loop && matches!(session.owner, Owner::Group(_)) {
            // A closed-loop client acts once more, to replace its finished session.
            vec![sent.session]
        } else {
            self.end_session(sent.session).into_iter().collect()
        };
        next_sessions
            .into_iter()
            .map(|session_id| (pause_us, session_id))
            .collect()
    }

    /// Records the task's result if the request that just ended decides it, and drops the turns of an abandoned task.
    fn update_task(&mut self, sent: &Sent, now_us: u64) {
        let served = self.served[sent.served];
        let has_failed = served.has_failed() && served.role != RequestRole::SideCall;
        let gives_up = has_failed && self.plan(sent).on_failure == OnFailure::Abandon;

        let main_id = match self.sessions[&sent.session].owner {
            Owner::Group(_) => sent.session,
            Owner::Parent(parent_id) => parent_id,
        };
        let main = self.session_mut(main_id);
        if gives_up {
            main.turns.clear();
        }
        let is_over = main.turns.is_empty();

        if let TaskState::Running { started_us } = main.task
            && (has_failed || is_over)
        {
            let outcome = match (has_failed, served.is_first_turn) {
                (false, _) => TaskOutcome::Finished,
                (true, false) => TaskOutcome::Abandoned,
                (true, true) => TaskOutcome::TurnedAway,
            };
            main.task = TaskState::Ended;
            self.served[sent.served].task_end = Some(TaskEnd {
                outcome,
                started_us,
                ended_us: now_us,
            });
        }

        // Each sub-agent of an abandoned task stops at its next response.
        if is_over {
            self.session_mut(sent.session).turns.clear();
        }
    }

    /// Returns the time between the end of a request and its client's next action.
    fn pause_us(&self, sent: &Sent, now_us: u64) -> u64 {
        let served = &self.served[sent.served];
        let pause_us = match self.sessions[&sent.session].turns.front() {
            // Without an explicit think time, preserve the recorded interval between the two arrivals.
            Some(next) => next.pause_us.unwrap_or_else(|| {
                (next.at_us - sent.request.at_us).saturating_sub(now_us - served.arrived_us)
            }),
            None => 0,
        };

        // Errors take no time, so a closed loop without a pause would stop the clock.
        let pause_us_min = if served.has_failed() { BACKOFF_US } else { 1 };
        let pause_us_max = self.streams[sent.workload].traffic().pause_us_max;
        pause_us.min(pause_us_max).max(pause_us_min)
    }

    /// Starts the children that a session's next turn waits for, and returns their IDs. If the turn has no children,
    /// returns the session's own ID.
    fn prepare_turn(&mut self, session_id: usize) -> Vec<usize> {
        let session = self.session_mut(session_id);
        let children = std::mem::take(&mut session.turns[0].children);
        if children.is_empty() {
            return vec![session_id];
        }
        session.running_children = children.len();

        let mut child_ids = Vec::new();
        for turns in children {
            let child = Session {
                turns: turns.into(),
                last_worker: None,
                owner: Owner::Parent(session_id),
                running_children: 0,
                ..self.sessions[&session_id]
            };
            child_ids.push(self.add_session(child));
        }
        child_ids
    }

    /// Removes a session. Returns its parent's ID if the parent can now continue.
    fn end_session(&mut self, session_id: usize) -> Option<usize> {
        let session = self.sessions.remove(&session_id)?;

        match session.owner {
            Owner::Parent(parent_id) => {
                let parent = self.session_mut(parent_id);
                parent.running_children -= 1;
                (parent.running_children == 0).then_some(parent_id)
            }
            Owner::Group(group) => {
                let running = self
                    .groups
                    .get_mut(&group)
                    .expect("a group should outlive its rollouts");
                *running -= 1;
                if *running == 0 {
                    self.groups.remove(&group);
                    self.streams[session.workload].end_session();
                }
                None
            }
        }
    }

    pub(crate) fn end_warmup(&mut self) {
        self.streams.iter_mut().for_each(SessionStream::end_warmup);
    }

    /// Returns whether every workload has finished all its sessions.
    fn is_done(&self) -> bool {
        self.sessions.is_empty() && self.streams.iter().all(SessionStream::is_exhausted)
    }

    /// Returns whether any client is waiting for a response or backing off before a retry.
    pub(crate) fn is_waiting(&self) -> bool {
        self.sessions
            .values()
            .any(|session| session.served.is_some())
    }

    /// Returns each workload's current session and request counts.
    pub(crate) fn gauges(&self) -> Vec<WorkloadGauges> {
        let mut gauges: Vec<_> = self
            .streams
            .iter()
            .map(|stream| WorkloadGauges {
                sessions_live: stream.live(),
                sessions_ended: stream.ended(),
                ..WorkloadGauges::default()
            })
            .collect();

        for index in self.sessions.values().filter_map(|session| session.served) {
            let served = &self.served[index];
            gauges[served.workload].in_flight += 1;
            gauges[served.workload].waiting += usize::from(served.first_token_us.is_none());
        }
        gauges
    }
}
