//! Observability for a Covey mesh: snapshots, incidents, snapshot history, and the trace file format.
//!
//! This crate does no I/O, so the gateway and the simulator can share it. A gateway builds a [`MeshSnapshot`] from its
//! local status and its peers' reports. The simulator builds one from the reports of all gateways.
//!
//! | question | modules |
//! |---|---|
//! | What does a gateway report about itself? | [`own`], `readiness` |
//! | What is shown? | `snapshot`, `worker`, `models`, `details` |
//! | How is a snapshot built? | `builder`, from `gateways`, `groups`, `workers`, `feeds`, `traffic`, `events` |
//! | What do clients experience, and how many workers do they need? | `results`, `speeds`, `headroom`, `scaling_hold` |
//! | How well do the gateways and their links work? | `gateway_health`, `network` |
//! | How much spills over between zones, and how many workers does each need? | `zones` |
//! | What has restarted or changed? | `engine_history`, `changes` |
//! | Which incidents exist, and how do I add one? | `incident_kind` |
//! | When is a problem an incident? | `findings`, then `tracker` |
//! | Are requests served, and has the mesh converged? | `assessor`, `convergence`, `verdict` |
//! | What is stored? | [`archive`], [`recording`], [`trace`] |

pub mod archive;
mod assessor;
mod builder;
mod changes;
mod convergence;
mod details;
pub mod duration;
mod engine_history;
mod engine_reading;
mod events;
mod feeds;
mod findings;
mod gateway_health;
mod gateways;
mod groups;
mod headroom;
mod hysteresis;
mod incident;
mod incident_kind;
mod key_check;
mod models;
mod network;
pub mod own;
mod readiness;
pub mod recording;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod released;
mod reports;
mod results;
mod scaling_hold;
mod secret_problem;
mod settings_report;
pub mod small_file;
mod snapshot;
mod speeds;
pub mod text;
pub mod trace;
mod tracker;
mod traffic;
mod verdict;
mod worker;
mod worker_reports;
mod workers;
mod zones;

pub use assessor::Viewer;
pub use builder::{SnapshotBuilder, SnapshotInput};
pub use changes::{KEYS_SETTING, NO_KEYS};
pub use convergence::{LAG_MS_MAX, out_of_sync_reason, peer_rtt_us};
pub use covey_mesh::status::LAST_SEEN_MS_MAX;
pub use details::{PoolDetails, SelfCheckView, WorkerDetails};
pub use engine_reading::EngineReading;
pub use findings::baseline::Baseline;
pub use findings::settings::{SECRETS_SETTING, VERSION_SETTING, WORKERS_SETTING};
pub use findings::surges::Scope;
pub use gateway_health::{Condition, HealthView};
pub use headroom::{Headroom, SCALING_MARGIN, Usage};
pub use incident::{Change, Incident, Severity, Text};
pub use incident_kind::IncidentKind;
pub use key_check::{Access, KeyCheck, MeshObservation};
pub use models::{CurveView, ModelView, TenantView, ZoneDemand};
pub use network::{NetworkView, RecoveryView};
pub use readiness::{Readiness, ReadinessCheck};
pub use results::counts::QueueView;
pub use results::view::{MissCauses, OUTCOMES, PhasesView, ResultsView, UnstablePrefix};
pub use secret_problem::SecretProblem;
pub use settings_report::SettingsReport;
pub use snapshot::*;
pub use text::sync_state;
pub use traffic::WorkerResults;
pub use verdict::{SILENT_MS_MAX, Serving, ServingView, Verdict};
pub use worker::{WorkerState, WorkerView};
pub use workers::{FoundWorkers, WorkerIndex, WorkerOrder};
pub use zones::{ZONES_MAX, ZoneView};
