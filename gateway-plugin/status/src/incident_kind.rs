//! [`IncidentKind`]: all kinds of incidents, each with its severity, delay, verdict and sentences.
//!
//! The page, the commands, `/readyz` and the metrics follow this list. To add a kind:
//! 1. Add an entry to the list below.
//! 2. Detect the problem. If one gateway can, report it with [`problem`]: in [`crate::own`] if the router shows it,
//!    or else in `gateway/src/admin/local_report.rs`. If it takes the reports of several gateways, create a `Finding`
//!    with its sentences in the module `findings`, and leave out `reported` here.
//! 3. Add its alert and the alert's test in `gateway-plugin/ops`, and its entry in `gateway-plugin/docs/runbook.md`.
//!
//! If another incident has the same cause, hide one of them: `Finding::explains`, and `unless` in the alert.
//!
//! The alert is named `Covey<Kind>`, and the runbook has the order of this file. `make test ARGS=ops::` checks both.

use covey_mesh::input::{Problem, short_text};
use covey_mesh::limits::{GATEWAYS_MAX, SUMMARY_NAMES_MAX, SUMMARY_TEXT_BYTES_MAX};

use crate::incident::{SEPARATE, Severity, Text};
use crate::reports::Reports;
use crate::secret_problem::SecretProblem;
use crate::text::{model, plural};
use crate::verdict::Verdict;

/// Delay of problems for which health checks, the window of failures or the watchdog have already waited.
const CONFIRMED_MS: u64 = 1_000;
/// The usual delay. Reports of a common cause arrive within this time, so the first text is the right one.
const REPORTED_MS: u64 = 2_000;
/// Delay of problems that also occur for a moment while gateways start, or reload their settings.
const TRANSIENT_MS: u64 = 4_000;
/// Delay of problems that a burst of healthy traffic also shows.
const LASTING_MS: u64 = 10_000;

/// Declares the enum together with the [`Definition`] of each variant, so that a kind is described in one place.
macro_rules! incident_kinds {
    ($($(#[$doc:meta])* $kind:ident = $definition:expr;)*) => {
        /// Kind of an incident, the worst first.
        ///
        /// Gateways report some kinds to each other as a [`Problem`]. Their docs state what its fields contain.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(strum::EnumString, strum::IntoStaticStr, strum::VariantArray)]
        #[strum(serialize_all = "snake_case")]
        pub enum IncidentKind {
            $($(#[$doc])* $kind,)*
        }

        const DEFINITIONS: &[Definition] = &[$($definition,)*];
    };
}

incident_kinds! {
    /// A pool has no usable worker, and one has failed. Subject: the model; empty if the gateway has no workers at all.
    /// Names and count: the failed workers.
    NoWorker = critical(CONFIRMED_MS).reported(no_worker);

    /// At least 5 % of the requests for a model fail.
    RequestsFailing = critical(CONFIRMED_MS);

    /// Requests for a model wait for long, or miss its SLO twice as often as it allows.
    Overload = critical(LASTING_MS);

    /// Workers take several times as long as the others of their pool.
    // Delay: its requests have already taken long to end.
    WorkerSlow = warning(TRANSIENT_MS);

    /// Requests wait, and most of them belong to one of several keys.
    NoisyTenant = warning(LASTING_MS);

    /// Many tokens are computed again, because conversations are evicted or their prompts differ early.
    CacheMisses = warning(LASTING_MS);

    /// Clean replicas have applied the same ops and differ.
    // Delay: one observation is proof, and the repair that follows hides it for a while.
    Diverged = critical(0).verdict(Verdict::Diverged);

    /// Groups of gateways cannot reach each other.
    Partition = critical(REPORTED_MS).verdict(Verdict::Partitioned);

    /// No gateway receives anything from a gateway.
    GatewaySilent = warning(REPORTED_MS).verdict(Verdict::Degraded);

    /// Two running gateways cannot reach each other.
    PairCut = warning(TRANSIENT_MS).verdict(Verdict::Partitioned);

    /// Gateways refuse each other. Subject: `secret`, `cluster`, `clock`, `hash_key` or `version`. Names and count: the
    /// other side.
    Refused = warning(REPORTED_MS).verdict(Verdict::Degraded).reported(refused);

    /// The mesh has no room for a gateway.
    MeshFull = warning(REPORTED_MS).verdict(Verdict::Degraded).reported(|_| Text::new(
        format!("A gateway cannot join: the mesh is full with {GATEWAYS_MAX} gateways"),
        "This fails no request. The gateway routes as in a partition, so conversations can miss their cache.",
        "Run fewer gateways, or lower the surge of rolling updates. The gateway joins by itself when there is room.",
    ));
    /// A gateway has seeds, has met no peer, and was not refused.
    // Delay: the first gateway of a new mesh is alone until the second one has started.
    NoSeed = warning(15_000).verdict(Verdict::Degraded).reported(|_| Text::new(
        "No other gateway has replied: this one is alone",
        SEPARATE,
        "Check `--mesh-seeds` and `--mesh-secret-file`, whether these gateways run, and whether their UDP ports can be reached.",
    ));

    /// The workers of a service cannot be looked up. Subject: the service. Detail: the error.
    DiscoveryFailed = warning(TRANSIENT_MS).reported(discovery_failed);

    /// The clock of a gateway is ahead or behind.
    WrongClock = warning(REPORTED_MS).verdict(Verdict::Degraded);

    /// Gateways have different values of a setting.
    SettingsDiffer = warning(TRANSIENT_MS).verdict(Verdict::Degraded);

    /// The mesh thread does not respond, or was restarted in the last minute. Detail: `stalled` or `panicked`.
    MeshThreadStalled = warning(CONFIRMED_MS).reported(|reports| Text::new(
        format!("The mesh thread of a gateway {} and was restarted", reports.detail),
        "No request failed. The gateway routed by load until it had fetched a new replica.",
        "Check whether its machine lacked CPU time or was suspended. A panic is a defect: report it with the log.",
    ));

    /// Workers that were up cannot be reached, or have not come up within the time for a start. Subject: their model.
    /// Names and count: the workers.
    WorkerDown = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("{} {} down", reports.workers(), plural(reports.count, "is", "are")),
        "Requests that were there can hang or fail. New ones go to the other workers, which compute their prompts again.",
        "Check the process, the log and the address of the engine. If only some gateways see this, check their network.",
    ));

    /// Workers have requests and compute nothing. Fields as for [`Self::WorkerDown`].
    WorkerStalled = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("{} stalled: requests make no progress", reports.workers()),
        "The engine computes nothing, so its requests hang. New ones go to the other workers.",
        "Check the log of the engine and its GPU, and restart it.",
    ));

    /// Workers answer 401 to the gateway's own key. Fields as for [`Self::WorkerDown`].
    WorkerUnauthorized = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("The gateway's API key is rejected by {}", reports.workers()),
        "Requests go to the other workers. They fail only if none accepts the key.",
        "Put the key of the engine's `--api-key` into the worker's `api_key_file`, or else into `engines.api_key_file`.",
    ));

    /// Gateways use one ID for different workers. Names and count: the IDs.
    WorkerDisputed = warning(REPORTED_MS).reported(|_| Text::new(
        "Gateways use the same ID for different workers",
        "This fails no request, but the coverage of these workers is discarded again and again.",
        "With `--worker NAME=URL`, give each worker the same name on every gateway.",
    ));

    /// The KV events of a pool do not match the gateway's tokens. Subject: the model. Names: the kinds of requests.
    /// Detail: the remedy.
    SelfCheckFailed = warning(REPORTED_MS).reported(|reports| Text::new(
        format!(
            "The self-check has failed: the engines' KV events do not match the gateway's tokens (requests: {})",
            reports.names()
        ),
        "This fails no request. Routing uses placements. Evictions are not seen.",
        with_doctor(reports.detail),
    ));

    /// Workers report other cached tokens than predicted. Subject: the model. Names and count: the workers. Detail: the
    /// remedy.
    PredictionsWrong = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("Cache hits are predicted wrongly for {}", reports.workers()),
        "This fails no request, but some go to workers that do not have their prompt.",
        with_doctor(reports.detail),
    ));

    /// Workers publish KV events that no gateway receives.
    // Delay: gateways need some seconds to take over a feed.
    EventsUnread = warning(10_000);

    /// A gateway has dropped placements of its own requests in the last minute.
    PlacementsLost = warning(REPORTED_MS).reported(|_| Text::new(
        "A gateway has dropped placements of its own requests",
        "No request fails, but no gateway knows that these prompts are cached.",
        "Give the gateway more CPU. Its log shows if the replica has reached a limit instead.",
    ));

    /// A connected gateway has been joining or behind for a long time.
    // Delay: a new gateway of a large mesh needs some seconds for its replica.
    Lagging = warning(30_000);

    /// The secret files of a gateway need attention. Subject: a [`SecretProblem`]. Detail: the error.
    SecretFiles = warning(TRANSIENT_MS).reported(secret_files);

    /// A gateway cannot save its replica, or has ignored the saved one. Subject: `save` or `restore`. Detail: the
    /// error.
    StateUnusable = warning(TRANSIENT_MS).reported(state_unusable);

    /// Two live gateways have the same name.
    NameShared = warning(TRANSIENT_MS).reported(|_| Text::new(
        "Two live gateways have the same name",
        "This fails no request. The dashboard shows only one of the two.",
        "Give each gateway its own `--mesh-name`.",
    ));

    /// Gateways run different versions of Covey.
    VersionsDiffer = warning(TRANSIENT_MS);
}

impl IncidentKind {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the urgency.
    #[must_use]
    pub const fn severity(self) -> Severity {
        DEFINITIONS[self as usize].severity
    }

    pub(crate) fn is_of_traffic(self) -> bool {
        (Self::Overload..=Self::CacheMisses).contains(&self)
    }

    pub(crate) const fn delay_ms(self) -> u64 {
        DEFINITIONS[self as usize].delay_ms
    }

    pub(crate) const fn verdict(self) -> Option<Verdict> {
        DEFINITIONS[self as usize].verdict
    }

    /// Returns `None` for the kinds that gateways do not report.
    pub(crate) fn text(self, reports: &Reports<'_>) -> Option<Text> {
        DEFINITIONS[self as usize].text.map(|text| text(reports))
    }

    /// Returns the sentences for one case of the problem, which need not be an incident yet.
    pub(crate) fn describe(self, subject: &str) -> Option<Text> {
        self.text(&Reports {
            subject,
            count: 1,
            ..Reports::default()
        })
    }
}

/// Returns a valid problem that has just started.
#[must_use]
pub fn problem(kind: IncidentKind, subject: &str, names: &[String], detail: &str) -> Problem {
    let shown = names.iter().take(SUMMARY_NAMES_MAX);
    let mut short = short_text(detail).to_string();
    // A text that is too long ends with its last whole clause.
    if detail.len() > SUMMARY_TEXT_BYTES_MAX {
        short.truncate(short.rfind([',', ';']).unwrap_or(short.len()));
    }
    Problem {
        kind: kind.name().into(),
        subject: short_text(subject),
        names: shown.map(|name| short_text(name)).collect(),
        count: u32::try_from(names.len()).unwrap_or(u32::MAX),
        detail: short,
        for_ms: 0,
    }
}

/// The properties of a kind.
struct Definition {
    severity: Severity,
    /// Time for which the problem must last before it is an incident.
    delay_ms: u64,
    verdict: Option<Verdict>,
    text: Option<fn(&Reports<'_>) -> Text>,
}

const fn warning(delay_ms: u64) -> Definition {
    Definition {
        severity: Severity::Warning,
        delay_ms,
        verdict: None,
        text: None,
    }
}

const fn critical(delay_ms: u64) -> Definition {
    Definition {
        severity: Severity::Critical,
        ..warning(delay_ms)
    }
}

impl Definition {
    /// Sets the verdict about the mesh while the incident lasts.
    const fn verdict(mut self, verdict: Verdict) -> Self {
        self.verdict = Some(verdict);
        self
    }

    /// Declares that gateways report the kind, and sets its sentences.
    const fn reported(mut self, text: fn(&Reports<'_>) -> Text) -> Self {
        self.text = Some(text);
        self
    }
}

fn no_worker(reports: &Reports<'_>) -> Text {
    match reports.subject {
        "" => Text::new(
            "There is no worker: the pool is empty",
            "Every request fails.",
            "Check the setting `workers`, and whether its services select any pods or addresses.",
        ),
        name => Text::new(
            format!(
                "No worker is left for {}: {} {} down or stalled",
                model(name),
                reports.count,
                plural(reports.count, "is", "are")
            ),
            format!("Every request for {} fails.", model(name)),
            "Start the engines again, and read their logs. If they run, check the network between gateways and workers.",
        ),
    }
}

fn discovery_failed(reports: &Reports<'_>) -> Text {
    let (service, error) = (reports.subject, reports.detail);
    Text::new(
        format!("Discovery of the workers of {service} has failed: {error}"),
        "The last known workers serve the requests. New workers get none.",
        "Check the name of the service, the DNS or Kubernetes API server, and the permissions (RBAC) of the gateway.",
    )
}

fn state_unusable(reports: &Reports<'_>) -> Text {
    let detail = reports.detail;
    if reports.subject == "save" {
        Text::new(
            format!("A gateway cannot save its replica: {detail}"),
            "This fails no request. If all gateways restart, the coverage and the drains since the last save are lost.",
            "Check the free space and the permissions of `state_dir`.",
        )
    } else {
        Text::new(
            format!("A gateway has ignored its saved replica: {detail}"),
            "This fails no request. If no other gateway had the replica, conversations miss their cache once, and drains are lost.",
            "Check the drains and the added workers with `covey workers list`. The next save replaces the file.",
        )
    }
}

fn secret_files(reports: &Reports<'_>) -> Text {
    // A later version can report other subjects.
    let problem = reports.subject.parse().unwrap_or(SecretProblem::Unusable);
    problem.text(reports.detail)
}

fn refused(reports: &Reports<'_>) -> Text {
    let (cause, action) = match reports.subject {
        "secret" => (
            "their mesh secrets differ",
            "Give all gateways the same `--mesh-secret-file`; they read it again by themselves. In a rotation, go back one step.",
        ),
        "cluster" => (
            "their cluster names differ",
            "Set the same `mesh.cluster` on all gateways, and restart the one that differs.",
        ),
        "clock" => (
            "the date of one machine is wrong",
            "Correct the date and the time synchronization (NTP) of the machines.",
        ),
        "hash_key" => (
            "their hash keys differ",
            "Give all gateways the same `mesh.hash_key_file`, and restart the one that differs. Without this setting, the key is derived from the secret at the start.",
        ),
        "version" => (
            "they have no wire version in common",
            "Upgrade the older gateways, or roll back the newer ones. An upgrade must not skip a wire version.",
        ),
        _ => (
            "the cause is unknown to this version",
            "Read the logs of the gateways.",
        ),
    };
    let detail = match reports.detail {
        "" => String::new(),
        detail => format!(" ({detail})"),
    };
    let what = format!("Gateways refuse each other: {cause}{detail}");
    Text::new(what, SEPARATE, action)
}

/// Turns a remedy into a sentence, and adds where the evidence is.
fn with_doctor(remedy: &str) -> String {
    let mut chars = remedy.trim_end_matches('.').chars();
    let first = chars.next().into_iter().flat_map(char::to_uppercase);
    let sentence: String = first.chain(chars).collect();
    format!("{sentence}. `covey doctor` shows the evidence.")
}
