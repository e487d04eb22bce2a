//! The catalogue of incidents. Each [`IncidentKind`] has a severity, a debounce delay, and optionally a description and
//! an effect on the mesh verdict.
//!
//! The dashboard, the commands, `/readyz` and the metrics are all driven by this list. To add a kind:
//! 1. Add an entry to the list below.
//! 2. Detect the problem. If a single gateway can do so, report it with [`problem`]: in [`crate::own`] if the router
//!    has the information, or else in `gateway/src/admin/local_report.rs`. If detection needs reports from several
//!    gateways, create and describe a `Finding` in the `findings` module, and omit `reported` here.
//! 3. Add an alert and its test in `gateway-plugin/ops`, and an entry in `gateway-plugin/docs/runbook.md`.
//! 4. Add a fault to `builder/tests/incidents/alerts/faults.rs`, which shows that the incident can outlast the alert's wait.
//!
//! If two incidents share a cause, suppress one of them in `Finding::explains`, and with `unless` in the alert.
//!
//! The alert must be named `Covey<Kind>`, and the runbook must follow this file's order. `make test ARGS=ops::` checks
//! both.

use covey_mesh::input::{Problem, sanitize_text};
use covey_mesh::limits::{GATEWAYS_MAX, SUMMARY_NAMES_MAX, SUMMARY_TEXT_BYTES_MAX};
use covey_router::MESH_WORKERS_MAX;

use crate::incident::{OUT_OF_SYNC_EFFECT, Severity, Text};
use crate::reports::Reports;
use crate::secret_problem::SecretProblem;
use crate::text::{model_phrase, plural};
use crate::verdict::Verdict;

/// The delay for problems that health checks, the failure window or the watchdog have already debounced.
const CONFIRMED_MS: u64 = 1_000;
/// The default delay. All reports about one cause arrive within this time, so the incident is accurate from the start.
const REPORTED_MS: u64 = 2_000;
/// The delay for problems that also appear briefly while gateways start or reload their settings.
const TRANSIENT_MS: u64 = 4_000;
/// The delay for problems that a burst of healthy traffic can mimic.
const LASTING_MS: u64 = 10_000;

/// How long a problem must be absent before its incident ends.
const END_MS: u64 = 3_000;
/// Replaces [`END_MS`] for problems whose symptoms come and go with the traffic.
const TRAFFIC_END_MS: u64 = 15_000;
/// Replaces [`END_MS`] for packet loss, whose measurement is noisy on a link with little traffic.
const LOSS_END_MS: u64 = 30_000;

/// The subject of [`IncidentKind::KeysMissing`] on a gateway that serves nobody.
pub(crate) const REFUSING: &str = "refusing";

/// Declares the enum together with the [`Definition`] of each variant, so that a kind is described in one place.
macro_rules! incident_kinds {
    ($($(#[$doc:meta])* $kind:ident = $definition:expr;)*) => {
        /// The kinds of incident, worst first.
        ///
        /// Gateways report some kinds to each other as a [`Problem`]. Those variants document its fields.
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
    /// A pool has no usable worker, and at least one has failed. Subject: the model, or empty if the gateway has no
    /// workers at all. Names and count: the failed workers.
    NoWorker = critical(CONFIRMED_MS).reported(no_worker);

    /// At least 5 % of a model's requests are failing.
    RequestsFailing = critical(CONFIRMED_MS);

    /// A pool is several times slower than it was at a similar load.
    Slowdown = critical(LASTING_MS);

    /// A model's requests are queued for too long, or miss the SLO twice as often as it allows.
    Overload = critical(LASTING_MS);

    /// A gateway has no API keys, although others in its zone do. Subject: `refusing` if it serves nobody, or `serving`
    /// if it still serves anyone.
    KeysMissing = critical(CONFIRMED_MS).reported(keys_missing);

    /// At least 5 % of a tenant's requests have begun to fail, while the other tenants are served.
    TenantFailing = warning(CONFIRMED_MS);

    /// Workers fail requests that other workers serve. Subject: their model. Names and count: the workers. Detail: how
    /// they fail.
    WorkerFailing = warning(REPORTED_MS).reported(|reports| Text::new(
        format!(
            "{} {} requests that other workers serve, with {}",
            reports.workers_phrase(),
            plural(reports.count, "fails", "fail"),
            reports.detail
        ),
        "Requests are retried elsewhere if possible. Failing workers are ejected, unless they are more than half of the pool.",
        "Compare the engine's flags, version and log with those of a healthy worker. `covey workers disable` stops further attempts.",
    ));

    /// At least half of a busy pool's workers now serve another model, which has hardly any traffic.
    PoolShrunk = warning(LASTING_MS);

    /// Workers keep restarting without having been drained.
    CrashLoop = warning(CONFIRMED_MS);

    /// Some workers are several times slower than the rest of their pool.
    // The delay is short, because slow requests have already taken a long time to finish.
    WorkerSlow = warning(TRANSIENT_MS);

    /// Requests are queued, and one of several tenants accounts for most of them (a noisy neighbour).
    NoisyTenant = warning(LASTING_MS);

    /// Many tokens are recomputed, because conversations are evicted or prompts have an unstable prefix.
    CacheMisses = warning(LASTING_MS);

    /// The engines count far fewer cache hits than predicted, or have turned prefix caching off.
    CacheHitsLost = warning(LASTING_MS);

    /// A gateway's latest reload failed. Detail: the location of the error.
    ReloadFailed = warning(CONFIRMED_MS).reported(|reports| Text::new(
        format!("The settings could not be reloaded, because of an error in {}", reports.detail),
        "The previous settings stay in effect, so the tenants that you removed can still use their keys. The gateway may not start after a restart.",
        "Correct the error and reload again. The gateway's log and `covey gateway --check FILE` show the details.",
    ));

    /// Two replicas differ although they applied the same updates.
    // There is no delay: one observation is proof, and the repair that follows hides the problem for a while.
    Diverged = critical(0).verdict(Verdict::Diverged);

    /// Groups of gateways cannot reach each other.
    Partition = critical(REPORTED_MS).verdict(Verdict::Partitioned);

    /// None of a gateway's peers hear from it.
    GatewaySilent = warning(REPORTED_MS).verdict(Verdict::Degraded);

    /// Two running gateways cannot reach each other.
    PairCut = warning(TRANSIENT_MS).verdict(Verdict::Partitioned);

    /// Gateways refuse each other. Subject: `secret`, `cluster`, `hash_key` or `version`. Names and count: the
    /// other side.
    Refused = warning(REPORTED_MS).verdict(Verdict::Degraded).reported(refused);

    /// A gateway cannot join, because the mesh has reached its maximum size.
    MeshFull = warning(REPORTED_MS).verdict(Verdict::Degraded).reported(|_| Text::new(
        format!("A gateway cannot join: the mesh is full with {GATEWAYS_MAX} gateways"),
        "No requests fail. The gateway routes as in a partition, so conversations may miss the cache.",
        "Run fewer gateways, or lower the surge of rolling updates. The gateway joins automatically when another one leaves.",
    ));

    /// A gateway's seeds point to other gateways, but no peer has either accepted or refused it.
    // The delay is long, because the first gateway in a new mesh is alone until the second one starts.
    NoSeed = warning(15_000).verdict(Verdict::Degraded).reported(|_| Text::new(
        "No other gateway has replied: this one is alone",
        OUT_OF_SYNC_EFFECT,
        "Check `--mesh-seeds` and `--mesh-secret-file`, whether the seed gateways are running, and whether their UDP ports can be reached.",
    ));

    /// The seeds list addresses at which nothing has answered for a minute. Names and count: the addresses.
    SeedUnreachable = warning(TRANSIENT_MS).verdict(Verdict::Degraded).reported(|reports| Text::new(
        format!("No gateway answers at {}, which the seeds list", reports.name_list()),
        "No requests fail. A gateway that runs there may be cut off without knowing it, and new gateways cannot join through it.",
        "If a gateway should run there, start it, and allow inbound UDP traffic to that address. Otherwise, remove the address from `--mesh-seeds` or from DNS.",
    ));

    /// Service discovery is failing. Subject: the service. Detail: the error. If the service leads outside the allowed
    /// networks, names and count are the refused addresses instead. Without a subject, they are the engines that exceed
    /// the limit of workers.
    DiscoveryFailed = warning(TRANSIENT_MS).reported(discovery_failed);

    /// Gateways disagree on a setting.
    SettingsDiffer = warning(TRANSIENT_MS).verdict(Verdict::Degraded);

    /// The mesh thread is unresponsive, or was restarted in the last minute. Detail: `stalled` or `panicked`.
    MeshThreadStalled = warning(CONFIRMED_MS).reported(|reports| Text::new(
        format!("A gateway's mesh thread {} and was restarted", reports.detail),
        "No requests failed. The gateway routed by load until it had fetched a new replica.",
        "Check whether its machine lacked CPU time or was suspended. A panic is a bug: report it with the log.",
    ));

    /// Workers became unreachable, or failed to start in time. Subject: their model. Names and count: the workers.
    /// Detail, for this kind only: their zone, if any. Each zone is a separate problem.
    WorkerDown = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("{} {} down", reports.workers_phrase(), plural(reports.count, "is", "are")),
        "Requests in flight there may hang or fail. New ones go to the other workers, which recompute their prompts.",
        "Check the engine's process, log and address. If only some gateways see this, check their network.",
    ));

    /// Workers have requests but make no progress. The fields are as for [`Self::WorkerDown`].
    WorkerStalled = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("{} stalled: requests make no progress", reports.workers_phrase()),
        "The engine is not generating tokens, so its requests hang. New ones go to the other workers.",
        "Check the engine's log and GPU, and restart it.",
    ));

    /// Workers reject the gateway's API key with status 401. The fields are as for [`Self::WorkerDown`].
    WorkerUnauthorized = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("The gateway's API key is rejected by {}", reports.workers_phrase()),
        "Requests go to the other workers. They fail only if none accepts the key.",
        "Put the value of the engine's `--api-key` into the worker's `api_key_file`, or else into `engines.api_key_file`.",
    ));

    /// A gateway's probes fail, although other gateways' probes succeed. The fields are as for [`Self::WorkerDown`].
    ProbesBlocked = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("Some gateways cannot probe {}, although others can", reports.workers_phrase()),
        "The other gateways have taken over the probes. A gateway whose health checks are blocked avoids the worker.",
        "Run `covey doctor` on an affected gateway, and check the proxies and access rules between it and the workers.",
    ));

    /// One worker ID leads to several engines, or is used in several zones. Names and count: the IDs.
    WorkerDisputed = warning(REPORTED_MS).reported(|_| Text::new(
        "Several engines answer under one worker ID",
        "No requests fail, but the coverage of these workers is repeatedly discarded.",
        "If the URL is a load balancer, list the engines behind it, or find them with the worker's `discover` setting. \
         Otherwise, give each worker the same name on every gateway, and one that no other zone uses.",
    ));

    /// A pool's KV events do not match the gateway's tokens. Subject: the model. Names: the affected kinds of request.
    /// Detail: the remedy.
    SelfCheckFailed = warning(REPORTED_MS).reported(|reports| Text::new(
        format!(
            "The self-check failed: the engines' KV events do not match the gateway's tokens (requests: {})",
            reports.name_list()
        ),
        "No requests fail. Routing falls back to request history, which does not show evictions.",
        with_doctor_hint(reports.detail),
    ));

    /// The cache hits that workers report disagree with the predictions. Subject: the model. Names and count: the
    /// workers. Detail: the remedy.
    PredictionsWrong = warning(REPORTED_MS).reported(|reports| Text::new(
        format!("Cache hits are mispredicted for {}", reports.workers_phrase()),
        "No requests fail, but some go to workers that do not have their prompt cached.",
        with_doctor_hint(reports.detail),
    ));

    /// Workers publish KV events that no gateway receives.
    // The delay gives another gateway time to take over the subscription.
    EventsUnread = warning(10_000);

    /// In the last minute, a gateway dropped placements (records of which worker cached a prompt).
    ///
    /// Names and count: the workers that the mesh has no room for, if that is the cause.
    PlacementsLost = warning(REPORTED_MS).reported(placements_lost);

    /// A connected gateway has been joining or lagging for a long time.
    // The delay gives a new gateway in a large mesh time to fetch its replica.
    Lagging = warning(30_000);

    /// One of a gateway's credential files needs attention. Subject: a [`SecretProblem`]. Detail: the error.
    SecretFiles = warning(TRANSIENT_MS).reported(secret_files);

    /// A gateway cannot save its replica, or could not restore it. Subject: `save` or `restore`. Detail: the error.
    StateUnusable = warning(TRANSIENT_MS).reported(state_unusable);

    /// Two live gateways have the same name.
    NameShared = warning(TRANSIENT_MS).reported(|_| Text::new(
        "Two live gateways have the same name",
        "No requests fail. The dashboard shows only one of the two.",
        "Give each gateway its own `--mesh-name`.",
    ));

    /// Connected gateways cannot be dialled at the addresses that they advertise. Subject: `duplicated` or
    /// `unreachable`. Names and count: the gateways, with their addresses.
    WrongAddress = warning(LASTING_MS).reported(|reports| Text::new(
        format!("A gateway's advertised address is {}", reports.subject),
        "No requests fail. The gateway is connected only to the peers that it can dial itself.",
        "Set `--mesh-advertise` to an address that leads to this gateway alone, or remove the setting. Allow UDP traffic to that address.",
    ));

    /// A link between two gateways keeps losing packets.
    // An idle link measures its loss over a minute, so a shorter delay would turn one burst of loss into an incident.
    LinkLossy = warning(65_000);

    /// Gateways run different versions of Covey.
    VersionsDiffer = warning(TRANSIENT_MS);
}

impl IncidentKind {
    /// Returns the name used in snapshots, metrics and command output.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns how urgent this kind of incident is.
    #[must_use]
    pub const fn severity(self) -> Severity {
        DEFINITIONS[self as usize].severity
    }

    /// Returns whether this incident means that requests are failing.
    pub(crate) const fn fails_requests(self) -> bool {
        matches!(self, Self::NoWorker | Self::RequestsFailing)
    }

    /// Returns whether a deployment is a likely cause, so that the preceding changes are worth showing.
    pub(crate) const fn shows_changes(self) -> bool {
        matches!(
            self,
            Self::NoWorker
                | Self::RequestsFailing
                | Self::Slowdown
                | Self::TenantFailing
                | Self::WorkerFailing
                | Self::PoolShrunk
                | Self::CacheHitsLost
                | Self::CrashLoop
                | Self::WorkerSlow
        )
    }

    /// Returns whether this incident hinders gateways in sharing their coverage.
    pub(crate) const fn is_about_mesh(self) -> bool {
        self.verdict().is_some()
            || matches!(
                self,
                Self::MeshThreadStalled
                    | Self::PlacementsLost
                    | Self::Lagging
                    | Self::NameShared
                    | Self::WrongAddress
                    | Self::LinkLossy
            )
    }

    /// Returns whether the symptoms come and go with the traffic.
    fn varies_with_traffic(self) -> bool {
        matches!(
            self,
            Self::Slowdown
                | Self::Overload
                | Self::WorkerSlow
                | Self::NoisyTenant
                | Self::CacheMisses
                | Self::CacheHitsLost
                | Self::PoolShrunk
        )
    }

    /// Returns how long the problem must persist before it becomes an incident.
    pub(crate) const fn delay_ms(self) -> u64 {
        DEFINITIONS[self as usize].delay_ms
    }

    /// Returns how long the problem must be absent before its incident ends.
    pub(crate) fn end_ms(self) -> u64 {
        if self == Self::LinkLossy {
            LOSS_END_MS
        } else if self.varies_with_traffic() {
            TRAFFIC_END_MS
        } else {
            END_MS
        }
    }

    /// Returns the mesh verdict that this incident implies, if any.
    pub(crate) const fn verdict(self) -> Option<Verdict> {
        DEFINITIONS[self as usize].verdict
    }

    /// Describes a reported problem. Returns `None` for kinds that gateways do not report to each other.
    pub(crate) fn text(self, reports: &Reports<'_>) -> Option<Text> {
        DEFINITIONS[self as usize].text.map(|text| text(reports))
    }

    /// Describes a single occurrence of the problem, which need not be an incident yet.
    pub(crate) fn describe(self, subject: &str) -> Option<Text> {
        self.text(&Reports {
            subject,
            count: 1,
            ..Reports::default()
        })
    }
}

/// Builds a problem for a gateway's report, truncating each field to its wire limit. The duration starts at 0.
#[must_use]
pub fn problem(kind: IncidentKind, subject: &str, names: &[String], detail: &str) -> Problem {
    // If the detail is too long, cut it at the end of a clause rather than in the middle of a word.
    let mut short_detail = sanitize_text(detail).to_string();
    if detail.len() > SUMMARY_TEXT_BYTES_MAX
        && let Some(clause_end) = short_detail.rfind([',', ';'])
    {
        short_detail.truncate(clause_end);
    }

    let first_names = names.iter().take(SUMMARY_NAMES_MAX);
    Problem {
        kind: kind.name().into(),
        subject: sanitize_text(subject),
        names: first_names.map(|name| sanitize_text(name)).collect(),
        count: u32::try_from(names.len()).unwrap_or(u32::MAX),
        detail: short_detail,
        for_ms: 0,
    }
}

/// Returns the zone of a problem's workers, if the problem states one.
pub(crate) fn worker_zone(problem: &Problem) -> Option<&str> {
    let has_zone = problem.kind == IncidentKind::WorkerDown.name() && !problem.detail.is_empty();
    has_zone.then_some(problem.detail.as_str())
}

/// The properties of one incident kind.
struct Definition {
    severity: Severity,
    /// How long the problem must persist before it becomes an incident.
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
    /// Sets the mesh verdict that applies while the incident lasts.
    const fn verdict(mut self, verdict: Verdict) -> Self {
        self.verdict = Some(verdict);
        self
    }

    /// Declares that gateways report this kind to each other, and sets the function that describes it.
    const fn reported(mut self, text: fn(&Reports<'_>) -> Text) -> Self {
        self.text = Some(text);
        self
    }
}

/// Describes the outage of the model in the subject, or of the whole gateway if the subject is empty.
fn no_worker(reports: &Reports<'_>) -> Text {
    match reports.subject {
        "" => Text::new(
            "There are no workers: the pool is empty",
            "Every request fails.",
            "Check the `workers` setting, and whether its services select any pods or addresses.",
        ),
        name => Text::new(
            format!(
                "No worker is left for {}: {} {} down or stalled",
                model_phrase(name),
                reports.count,
                plural(reports.count, "is", "are")
            ),
            format!("Every request for {} fails.", model_phrase(name)),
            "Start the engines again, and read their logs. If they are running, check the network between gateways and workers.",
        ),
    }
}

fn keys_missing(reports: &Reports<'_>) -> Text {
    let (behaviour, effect) = if reports.subject == REFUSING {
        (
            "serves nobody",
            "The gateway is not ready, and answers every request with status 503.",
        )
    } else {
        (
            "still serves anyone",
            "Clients that reach this gateway need no key, and have no limits. This is normal only while keys are being introduced.",
        )
    };

    Text::new(
        format!("A gateway lacks the API keys that its zone requires, and {behaviour}"),
        effect,
        "Give it the same `[[keys]]` as the others, and reload. To serve anyone on purpose, set `allow_unauthenticated = true`.",
    )
}

fn discovery_failed(reports: &Reports<'_>) -> Text {
    let service = reports.subject;
    if service.is_empty() {
        return Text::new(
            format!(
                "Worker discovery exceeds the limit of {MESH_WORKERS_MAX} workers, and has refused {}",
                reports.name_list()
            ),
            "The refused engines receive no requests. The other workers keep serving.",
            "Split the fleet into several meshes. Each data-parallel rank counts as a worker.",
        );
    }
    if !reports.names.is_empty() {
        return Text::new(
            format!(
                "Worker discovery for {service} found {}, outside `engines.allowed_networks`",
                reports.name_list()
            ),
            "The refused addresses receive no requests. The service's other workers, if any, keep serving.",
            "Check why the service leads there, such as a DNS failover. If prompts may go there, add the network to `engines.allowed_networks`, and reload.",
        );
    }

    let error = reports.detail;
    Text::new(
        format!("Worker discovery for {service} failed: {error}"),
        "The last known workers keep serving requests. New workers receive no traffic.",
        "Check the service name, the DNS or Kubernetes API server, and the gateway's RBAC permissions.",
    )
}

/// Describes why gateways have dropped placements.
fn placements_lost(reports: &Reports<'_>) -> Text {
    if reports.names.is_empty() {
        return Text::new(
            "A gateway dropped placements (records of where it sent prompts)",
            "No requests fail, but no gateway knows that these prompts are cached.",
            "Give the gateway more CPU. Also check its log, in case the replica has reached a size limit.",
        );
    }

    Text::new(
        format!(
            "The mesh has reached its limit of {MESH_WORKERS_MAX} workers, and cannot track {}",
            reports.name_list()
        ),
        "No requests fail, but no gateway knows which prompts these workers have cached, and they cannot be drained.",
        "Split the fleet into several meshes. The limit counts the ranks in all gateways' lists, and those that left in the last minute.",
    )
}

/// Describes a failure to save or restore the replica, which holds the coverage and operators' changes to workers.
fn state_unusable(reports: &Reports<'_>) -> Text {
    let detail = reports.detail;
    if reports.subject == "save" {
        Text::new(
            format!("A gateway cannot save its replica: {detail}"),
            "No requests fail. If all gateways restart, coverage updates and drains since the last save are lost.",
            "Check the free space and the permissions of `state_dir`.",
        )
    } else {
        Text::new(
            format!("A gateway cannot use a file in its state_dir: {detail}"),
            "No requests fail, and the file is kept. Conversations may miss the cache once, and drains may be missing.",
            "Restart with the version, secret and cluster name that wrote the file. Or check `covey workers list`, and delete the file.",
        )
    }
}

fn secret_files(reports: &Reports<'_>) -> Text {
    // A newer gateway may report a subject that this version does not know.
    let problem = reports.subject.parse().unwrap_or(SecretProblem::Unusable);
    problem.text(reports.detail)
}

/// Explains why gateways refuse to connect to each other, and how to fix it. The subject identifies the mismatch.
fn refused(reports: &Reports<'_>) -> Text {
    let (cause, action) = match reports.subject {
        "secret" => (
            "their mesh secrets differ",
            "Give all gateways the same `--mesh-secret-file`; they reload it automatically.",
        ),
        "cluster" => (
            "their cluster names differ",
            "Set the same `mesh.cluster` on all gateways, and restart the one that differs.",
        ),
        "hash_key" => (
            "their hash keys differ",
            "Copy the same secret file to all gateways, and restart those whose file you replace.",
        ),
        "version" => (
            "they have no wire version in common",
            "Upgrade the older gateways, or roll back the newer ones. An upgrade must not skip a wire version.",
        ),
        _ => (
            "this version does not recognize the cause",
            "Check the gateway logs.",
        ),
    };

    let detail = match reports.detail {
        "" => String::new(),
        detail => format!(" ({detail})"),
    };
    let summary = format!("Gateways refuse each other: {cause}{detail}");
    Text::new(summary, OUT_OF_SYNC_EFFECT, action)
}

/// Capitalizes a remedy, and appends a pointer to `covey doctor`.
fn with_doctor_hint(remedy: &str) -> String {
    let mut chars = remedy.trim_end_matches('.').chars();
    let first = chars.next().into_iter().flat_map(char::to_uppercase);
    let sentence: String = first.chain(chars).collect();
    format!("{sentence}. `covey doctor` shows the evidence.")
}
