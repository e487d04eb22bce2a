//! Simulates a workload with one arm: requests arrive, are routed, wait at their worker and receive a response.
//!
//! Not here: the decisions (`arms`). Upholds: equal arguments give equal results.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::arms::{Arm, Arrival, Router, Setting, router};
use super::fleet::{Fleet, FleetConfig, Sent};
use super::lru::Lru;
use super::results::{DuringFault, Results, Sample};
use super::trace::Request;
use crate::workload::SeededRng;

/// Events in the order in which simultaneous ones are processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Responded,
    Sent,
    Arrived,
}

struct Play<'a> {
    trace: &'a [Request],
    fleet: Fleet,
    router: Box<dyn Router>,
    /// One cache as large as all caches together. Its hits are the upper bound.
    pooled: Lru,
    gateways: usize,
    rng: SeededRng,
    samples: Vec<Sample>,
    /// Worker of each request.
    workers: Vec<usize>,
    /// Requests that are in flight, by index.
    sent: Vec<Option<Sent>>,
    /// Requests that wait for the response to each request.
    followers: Vec<Vec<usize>>,
    events: BinaryHeap<Reverse<(u64, Event, usize)>>,
}

/// Simulates a workload with one arm. Each request arrives at a random gateway.
#[must_use]
pub fn play(arm: Arm, trace: &[Request], config: FleetConfig, setting: &Setting) -> Results {
    let fleet = Fleet::new(config);
    let mut play = Play {
        trace,
        router: router(arm, &fleet, setting),
        fleet,
        pooled: config.empty_cache(config.workers),
        gateways: setting.gateways,
        rng: SeededRng::new(setting.seed, "eval spray", 0),
        samples: vec![Sample::default(); trace.len()],
        workers: vec![0; trace.len()],
        sent: vec![None; trace.len()],
        followers: vec![Vec::new(); trace.len()],
        events: BinaryHeap::new(),
    };
    for (nth, request) in trace.iter().enumerate() {
        match request.after {
            Some(before) => play.followers[before].push(nth),
            None => play
                .events
                .push(Reverse((request.at_us, Event::Arrived, nth))),
        }
    }
    while let Some(Reverse((now_us, event, nth))) = play.events.pop() {
        match event {
            Event::Arrived => play.arrive(now_us, nth),
            Event::Sent => play.send(now_us, nth),
            Event::Responded => play.respond(now_us, nth),
        }
    }
    let mesh = play.router.finish();
    let during_fault = setting
        .fault
        .map(|fault| DuringFault::new(&play.samples, &fault));
    Results {
        during_fault,
        ..Results::new(&play.samples, play.fleet.max_over_mean_work(), mesh)
    }
}

impl Play<'_> {
    fn arrive(&mut self, now_us: u64, nth: usize) {
        let request = &self.trace[nth];
        let drawn = self.rng.below(self.gateways);
        let mut from_drawn = (0..self.gateways).map(|step| (drawn + step) % self.gateways);
        let gateway = from_drawn
            .find(|gateway| self.router.is_ready(now_us, *gateway))
            .unwrap_or(drawn);
        let bound_tokens = request.tokens_in(
            self.pooled.depth(&request.blocks),
            self.fleet.config.block_tokens,
        );
        self.pooled.touch(&request.blocks);
        let decision = self.router.route(
            now_us,
            &Arrival {
                nth,
                gateway,
                request,
            },
            &self.fleet,
        );
        self.workers[nth] = decision.worker;
        self.samples[nth] = Sample {
            gateway,
            arrived_us: now_us,
            input_tokens: request.input_tokens,
            bound_tokens,
            is_followup: request.is_followup,
            is_degraded: decision.is_degraded,
            ..Sample::default()
        };
        if decision.took_us == 0 {
            return self.send(now_us, nth);
        }
        self.events
            .push(Reverse((now_us + decision.took_us, Event::Sent, nth)));
    }

    fn send(&mut self, now_us: u64, nth: usize) {
        let (request, worker) = (&self.trace[nth], self.workers[nth]);
        let sent = self.fleet.send(now_us, worker, request);
        self.router.sent(
            now_us,
            &Arrival {
                nth,
                gateway: self.samples[nth].gateway,
                request,
            },
            worker,
        );
        self.events
            .push(Reverse((sent.first_byte_us, Event::Responded, nth)));
        self.sent[nth] = Some(sent);
    }

    fn respond(&mut self, now_us: u64, nth: usize) {
        let Some(sent) = self.sent[nth].take() else {
            return;
        };
        let sample = &mut self.samples[nth];
        (sample.ttft_us, sample.hit_tokens) = (now_us - sample.arrived_us, sent.hit_tokens);
        let arrival = Arrival {
            nth,
            gateway: sample.gateway,
            request: &self.trace[nth],
        };
        self.router
            .responded(now_us, &arrival, self.workers[nth], &sent);
        for &follower in &self.followers[nth] {
            self.events.push(Reverse((
                now_us + self.trace[follower].at_us,
                Event::Arrived,
                follower,
            )));
        }
    }
}
