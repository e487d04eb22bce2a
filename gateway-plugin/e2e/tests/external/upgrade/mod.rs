//! A secret rotation, and a rolling upgrade and its rollback, with real processes under load: `make check-upgrade`.
//!
//! Not part of a plain `cargo test`, because it needs a second build: the example `covey_next`, which has the next wire
//! version. No gateway has a `state_dir`, so a restarted one gets all its coverage from the others.

mod fleet;

use std::path::{Path, PathBuf};
use std::process::Command;

use covey_mesh::limits::WIRE_VERSION;
use covey_simulator::workload::Message;
use futures_util::future::join_all;
use serde_json::Value;

use self::fleet::{ANSWER, Fleet, GATEWAYS};

const OLD: &str = "the-old-secret-which-has-at-least-32-bytes";
const CONVERSATIONS: usize = 40;
const DRAINED: &str = "w0";

fn binary(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_covey-sim-under-test")).with_file_name(name);
    assert!(
        path.exists(),
        "{path:?} is missing: run `make check-upgrade`"
    );
    path
}

/// Runs a command of `covey`, and returns its output.
fn covey(arguments: &[&str]) -> String {
    let output = Command::new(crate::kit::binary())
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts a fleet under load, with a drained worker.
async fn start() -> Fleet {
    let fleet = Fleet::start(OLD).await;
    let admin = fleet.gateways[0].admin.clone();
    covey(&["workers", "drain", DRAINED, "--admin", &admin]);
    for nth in 0..GATEWAYS {
        fleet.until(nth, "the drain has arrived", is_drained).await;
    }
    fleet
}

fn is_drained(page: &Value) -> bool {
    let mut workers = page["workers"].as_array().into_iter().flatten();
    workers.any(|worker| worker["id"] == DRAINED && worker["drained"] == true)
}

/// Conversations that have had one turn, with the tokens of their prompts.
struct Conversations(Vec<(Message, u64)>);

impl Conversations {
    async fn begin(fleet: &Fleet, topic: &str) -> Self {
        let begin = async |number: usize| {
            let content = format!("{number}: a long text about the {topic}. ").repeat(150);
            let first = [Message {
                role: "user",
                content,
            }];
            let tokens = fleet
                .shared
                .chat(&first)
                .await
                .expect("a reply")
                .prompt_tokens;
            let [first] = first;
            (first, tokens)
        };
        Self(join_all((0..CONVERSATIONS).map(begin)).await)
    }

    /// Continues all of them, and checks all promises. `incidents` are those that the change may cause.
    async fn check(self, fleet: &Fleet, change: &str, incidents: &[&str]) {
        let mut hits = 0;
        for (first, tokens) in self.0 {
            let message = |role, content: &str| Message {
                role,
                content: content.to_owned(),
            };
            let messages = [
                first,
                message("assistant", ANSWER),
                message("user", "Go on."),
            ];
            let reply = fleet.shared.chat(&messages).await.expect("a reply");
            assert_ne!(reply.engine, DRAINED);
            hits += usize::from(reply.cached_tokens >= tokens * 9 / 10);
        }
        let pages = join_all((0..GATEWAYS).map(|nth| fleet.shared.mesh(nth))).await;
        let drained = pages.iter().filter(|page| is_drained(page)).count();
        let seen = std::mem::take(&mut *fleet.shared.seen.lock());
        eprintln!(
            "{change}: {} of {} requests failed; {hits} of {CONVERSATIONS} old conversations hit; the worker is drained at \
             {drained} of {GATEWAYS} gateways; {} readings had the verdicts {:?} and the incidents {:?}",
            seen.failures.len(),
            seen.requests,
            seen.readings,
            seen.verdicts,
            seen.incidents
        );
        assert_eq!(seen.failures, [""; 0]);
        assert!(hits >= CONVERSATIONS - 1 && drained == GATEWAYS);
        assert!(
            seen.requests > 3 * CONVERSATIONS && seen.readings > 10,
            "there was no load, or no monitor"
        );
        // A gateway that has just started has no verdict.
        let harmless = ["converged", "converging", "unknown"];
        assert!(
            seen.verdicts
                .iter()
                .all(|verdict| harmless.contains(&verdict.as_str()))
        );
        assert!(
            seen.incidents
                .iter()
                .all(|kind| incidents.contains(&kind.as_str()))
        );
        assert!(seen.unread_frames.is_empty(), "{:?}", seen.unread_frames);
    }
}

/// Changes one gateway after the other, and waits for each until all gateways show it.
async fn roll(fleet: &mut Fleet, subject: &str, mut change: impl AsyncFnMut(&mut Fleet, usize)) {
    for (nth, groups) in [&[1, 2][..], &[1, 2], &[3]].into_iter().enumerate() {
        let before = fleet.shared.mesh(nth).await["rollout"][subject].clone();
        change(fleet, nth).await;
        let has_changed = |page: &Value| page["rollout"][subject] != before;
        fleet.until(nth, "the change is shown", has_changed).await;
        fleet.until_groups(subject, groups).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mesh_with_a_derived_hash_key_rotates_its_secret_without_a_loss() {
    let mut fleet = start().await;
    let conversations = Conversations::begin(&fleet, "rotation").await;
    let links_lost = |fleet: &Fleet| -> usize {
        (0..GATEWAYS)
            .map(|nth| fleet.log(nth).matches("link down").count())
            .sum()
    };
    let links_lost_before = links_lost(&fleet);

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mesh.secret");
    crate::kit::write_private(&path, OLD).unwrap();
    for step in ["accept", "present", "revoke"] {
        covey(&["rotate-secret", step, path.to_str().unwrap()]);
        let text = std::fs::read_to_string(&path).unwrap();
        roll(&mut fleet, "secrets", async |fleet, nth| {
            fleet.write_secret_file(nth, &text)
        })
        .await;
    }
    assert_eq!(
        links_lost(&fleet),
        links_lost_before,
        "a rotation closes no link"
    );
    // Only a restart shows that the files alone still give the same mesh and the same block hashes.
    for nth in 0..GATEWAYS {
        fleet.replace(nth, &crate::kit::binary()).await;
        fleet.until_groups("secrets", &[GATEWAYS]).await;
    }
    conversations
        .check(&fleet, "rotation and restarts", &[])
        .await;
    let old = Command::new(crate::kit::binary());
    assert_refused(
        &mut fleet,
        old,
        // To the members, a gateway without the secret is a stranger, which must not be able to raise an incident.
        &[GATEWAYS],
        &["their mesh secrets differ"],
        &["a different mesh secret"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_and_its_rollback_lose_nothing() {
    let mut fleet = start().await;
    let (this, next) = (WIRE_VERSION, WIRE_VERSION + 1);
    for (change, program, versions) in [
        ("upgrade", "examples/covey_next", format!("to {next})")),
        ("rollback", "under-test/covey", format!(" {this})")),
    ] {
        let conversations = Conversations::begin(&fleet, change).await;
        roll(&mut fleet, "versions", async |fleet, nth| {
            fleet.replace(nth, &binary(program)).await
        })
        .await;
        let shown = fleet.shared.mesh(0).await["rollout"]["versions"].to_string();
        assert!(shown.contains(&versions), "{shown}");
        conversations
            .check(&fleet, change, &["versions_differ"])
            .await;
    }
    let mut ahead = Command::new(binary("examples/covey_next"));
    ahead.env("COVEY_NEXT_WIRE_ONLY", "1");
    let both = [
        format!("wire version {this}"),
        format!("wire version {next}"),
    ];
    let both = [both[0].as_str(), both[1].as_str()];
    assert_refused(&mut fleet, ahead, &[0, GATEWAYS], &both, &both).await;
}

/// Starts a further gateway. The `viewers` must have an incident with these words, and both sides a log line.
async fn assert_refused(
    fleet: &mut Fleet,
    program: Command,
    viewers: &[usize],
    incident: &[&str],
    log: &[&str],
) {
    fleet.add(program).await;
    let has_all = |text: &str, words: &[&str]| words.iter().all(|word| text.contains(word));
    let find = |page: &Value| {
        let mut all = page["incidents"].as_array().into_iter().flatten();
        let refused = all.find(|it| it["kind"] == "refused")?;
        Some(refused["what"].as_str()?.to_owned()).filter(|what| has_all(what, incident))
    };
    for &nth in viewers {
        let page = fleet
            .until(nth, "the refusal is an incident", |page| {
                find(page).is_some()
            })
            .await;
        eprintln!("g{nth}: {}", find(&page).unwrap());
    }
    for nth in [0, GATEWAYS] {
        let lines = fleet.log(nth);
        assert!(lines.lines().any(|line| has_all(line, log)), "{lines}");
    }
}
