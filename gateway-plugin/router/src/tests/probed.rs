//! [`Probed`] is a mesh of gateways whose real [`Prober`]s probe one scripted engine.

use std::collections::BTreeSet;
use std::task::{Context, Waker};

use serde_json::json;

use super::gateways::Gateways;
use super::*;
use crate::probes::{Action, Probe, ProbeRequest, Prober, Reply};

#[derive(Default)]
pub(super) struct Probed {
    pub(super) mesh: Gateways,
    pub(super) engine: ScriptedEngine,
    pub(super) faults: Vec<Fault>,
    /// The gateways whose tasks do not run.
    pub(super) stalled: Vec<usize>,
    /// Every boot ID that a gateway has published.
    pub(super) boot_ids: BTreeSet<String>,
    probers: Vec<Prober>,
    hanging: Vec<Hanging>,
    counts: [u64; Probe::COUNT],
}

/// Replaces the engine's reply to some probes of some gateways.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) gateways: Vec<usize>,
    pub(super) probes: Vec<Probe>,
    pub(super) reply: Reply,
}

struct Hanging {
    gateway: usize,
    request: ProbeRequest,
    timeout_us: u64,
}

/// An engine with the model `m` and four slots.
#[derive(Default)]
pub(super) struct ScriptedEngine {
    pub(super) start_time: u32,
    pub(super) omits_start_time: bool,
    pub(super) running: u32,
    pub(super) waiting: u32,
    pub(super) generated_tokens: u64,
    pub(super) is_asleep: bool,
}

impl ScriptedEngine {
    fn reply(&self, probe: Probe) -> Reply {
        let body = match probe {
            Probe::Health => String::new(),
            Probe::Models => json!({"data": [{"id": "m", "max_model_len": 7_777}]}).to_string(),
            Probe::ServerInfo => json!({"total_slots": 4}).to_string(),
            Probe::Metrics if self.omits_start_time => {
                format!("vllm:generation_tokens_total {}", self.generated_tokens)
            }
            Probe::Metrics => format!(
                "process_start_time_seconds {}\n\
                 vllm:num_requests_running {}\n\
                 vllm:num_requests_waiting {}\n\
                 vllm:generation_tokens_total {}\n\
                 vllm:engine_sleep_state{{sleep_state=\"awake\"}} {}\n",
                self.start_time,
                self.running,
                self.waiting,
                self.generated_tokens,
                u8::from(!self.is_asleep),
            ),
        };
        Reply::new(200, body)
    }
}

impl Probed {
    pub(super) fn new(gateways: usize, settle_ms: u64) -> Self {
        let mut probed = Self {
            mesh: Gateways::new(gateways),
            ..Self::default()
        };
        probed.run_ms(settle_ms);
        probed
    }

    pub(super) fn fail(&mut self, gateways: &[usize], probes: &[Probe], reply: Reply) {
        self.faults.push(Fault {
            gateways: gateways.to_vec(),
            probes: probes.to_vec(),
            reply,
        });
    }

    pub(super) fn fail_everywhere(&mut self, probes: &[Probe], reply: Reply) {
        self.fail(&self.gateways_where(|_| true), probes, reply);
    }

    /// Takes the engine off every gateway's list for a while.
    pub(super) fn unlist_for_ms(&mut self, ms: u64) {
        // The replica's record would keep the workers alive.
        let _workers: Vec<_> = (0..self.mesh.all.len())
            .map(|gateway| self.worker(gateway))
            .collect();
        self.probers.clear();

        for (names, steps) in [(&[][..], ms / 10), (&["a"], 0)] {
            for gateway in &self.mesh.all {
                gateway.router.configure(config(names)).expect("valid");
            }
            (0..steps).for_each(|_| self.mesh.step());
        }
    }

    /// Advances the time by 10 ms.
    pub(super) fn step(&mut self) {
        for gateway in &self.mesh.all[self.probers.len()..] {
            let ranks = vec![worker(&gateway.router, "a")];
            self.probers.push(Prober::new(
                Arc::clone(gateway.router.probes()),
                spec("a").url,
                ranks,
            ));
        }

        self.mesh.step();
        let now_us = self.mesh.now_ms() * 1_000;
        for hanging in self
            .hanging
            .extract_if(.., |hanging| hanging.timeout_us <= now_us)
        {
            self.probers[hanging.gateway].on_reply(hanging.request, Reply::TimedOut);
        }

        for gateway in 0..self.probers.len() {
            if !self.stalled.contains(&gateway) {
                self.router(gateway).tick();
                self.drive(gateway, now_us);
            }
        }
    }

    fn drive(&mut self, gateway: usize, now_us: u64) {
        loop {
            match self.probers[gateway].poll(&mut Context::from_waker(Waker::noop())) {
                Action::Wait { .. } => return,
                Action::Publish(process) => {
                    self.boot_ids.insert(process.boot_id.as_str().to_owned());
                }
                Action::Send(request) => {
                    self.counts[request.probe as usize] += 1;
                    let reply = self.reply(gateway, request);
                    if reply == Reply::TimedOut {
                        let timeout_us = now_us + micros(request.timeout());
                        self.hanging.push(Hanging {
                            gateway,
                            request,
                            timeout_us,
                        });
                    } else {
                        self.probers[gateway].on_reply(request, reply);
                    }
                }
            }
        }
    }

    fn reply(&self, gateway: usize, request: ProbeRequest) -> Reply {
        let mut faults = self.faults.iter();
        match faults.find(|fault| {
            fault.gateways.contains(&gateway) && fault.probes.contains(&request.probe)
        }) {
            Some(fault) => fault.reply.clone(),
            None if request.probe == Probe::ServerInfo && request.path != "/props" => {
                Reply::new(404, "")
            }
            None => self.engine.reply(request.probe),
        }
    }

    /// Advances the time, and returns how many requests of each [`Probe`] were sent meanwhile.
    pub(super) fn run_ms(&mut self, ms: u64) -> [u64; Probe::COUNT] {
        self.counts = Default::default();
        self.mesh.changes = 0;
        for _ in 0..ms / 10 {
            self.step();
        }
        self.counts
    }

    pub(super) fn router(&self, gateway: usize) -> &Arc<Router> {
        &self.mesh.all[gateway].router
    }

    pub(super) fn worker(&self, gateway: usize) -> Arc<Worker> {
        worker(self.router(gateway), "a")
    }

    pub(super) fn gateways_where(&self, holds: fn(&Worker) -> bool) -> Vec<usize> {
        (0..self.mesh.all.len())
            .filter(|gateway| holds(&self.worker(*gateway)))
            .collect()
    }

    pub(super) fn owners(&self) -> Vec<usize> {
        self.gateways_where(Worker::is_probe_owner)
    }

    /// Returns the gateways that tell operators that their probes are blocked.
    pub(super) fn blocked(&self) -> Vec<usize> {
        (0..self.mesh.all.len())
            .filter(|gateway| {
                self.router(*gateway)
                    .probes()
                    .is_blocked(&self.worker(*gateway))
            })
            .collect()
    }

    /// Returns the time until a condition holds on all gateways whose tasks run.
    pub(super) fn ms_until(&mut self, holds: fn(&Worker) -> bool) -> u64 {
        let start_ms = self.mesh.now_ms();
        while self.gateways_where(holds).len() + self.stalled.len() < self.mesh.all.len() {
            assert!(self.mesh.now_ms() < start_ms + 20_000, "never");
            self.step();
        }
        self.mesh.now_ms() - start_ms
    }
}
