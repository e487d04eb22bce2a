//! What a state directory preserves: operators' commands outlive the coverage (I23), files that a gateway cannot use are
//! kept, and the files of earlier releases open.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use covey_status::IncidentKind;
use covey_testbed::launch::Gateway;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::kit::*;

const SAVED: &str = "covey_state_saves_total{result=\"ok\"}";
const SAVE_FAILED: &str = "covey_state_saves_total{result=\"failed\"}";

/// Three configured workers, one that can be added, and a state directory.
struct Site {
    workers: Vec<FakeWorker>,
    spare: FakeWorker,
    dir: tempfile::TempDir,
}

impl Site {
    async fn new() -> Self {
        let script = |request: &Recorded| match request.path() {
            "/v1/responses" => {
                let stored = json!({"id": "resp_1", "object": "response", "status": "completed", "output": []});
                vec![reply("200 OK", "application/json", &stored.to_string())]
            }
            _ => vec![chat_json("hi")],
        };
        Self {
            workers: join_all((0..3).map(|_| FakeWorker::start(script))).await,
            spare: FakeWorker::start(script).await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn settings(&self, extra: &str) -> String {
        let dir = self.dir.path();
        format!(
            "state_dir = {dir:?}\nsave_interval = '1s'\nengines.allowed_networks = ['127.0.0.0/8']\n{extra}"
        )
    }

    async fn start(&self, extra: &str) -> Process {
        let gateway = Process::at(&urls(&self.workers), &[&self.settings(extra)]).await;
        gateway.started().await;
        gateway
    }

    /// Starts a gateway, drains w2, adds the spare worker, and places a prompt.
    async fn start_and_command(&self, extra: &str) -> Process {
        let gateway = self.start(extra).await;
        workers_command(&gateway, &["drain", "w2"]);
        until_read("a hit", async || outcome(&gateway).await, |it| it == "hit").await;
        workers_command(&gateway, &["add", &format!("added={}", self.spare.url())]);
        until("the addition is saved", || self.has_saved(&self.spare)).await;
        gateway
    }

    fn has_saved(&self, added: &FakeWorker) -> bool {
        let commands = fs::read(self.dir.path().join("commands")).unwrap_or_default();
        String::from_utf8_lossy(&commands).contains(&added.url())
    }

    /// Returns the contents of the files that are set aside.
    fn set_aside(&self) -> Vec<Vec<u8>> {
        let paths = fs::read_dir(self.dir.path()).unwrap();
        paths
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.to_string_lossy().contains(".unused-"))
            .map(|path| fs::read(path).unwrap())
            .collect()
    }
}

/// Returns the settings of a mesh of one gateway, whose hash key follows from `secret`.
fn member(secret: &Secret) -> String {
    let listen = free_address().unwrap();
    format!(
        "mesh.listen = '{listen}'\nmesh.secret_file = {:?}\n",
        secret.path
    )
}

/// Returns the sorted worker IDs. A drained worker's is in parentheses.
fn workers(gateway: &Process) -> String {
    let rows: Vec<Value> =
        serde_json::from_str(&workers_command(gateway, &["list", "--json"])).unwrap();
    let mut rows: Vec<_> = rows
        .iter()
        .map(|row| (row["id"].as_str().unwrap(), row["drained"] == true))
        .collect();
    rows.sort_unstable();

    let names = rows.iter().map(|&(id, is_drained)| {
        if is_drained {
            format!("({id})")
        } else {
            id.to_owned()
        }
    });
    Vec::from_iter(names).join(" ")
}

const COMMANDED: &str = "added w0 w1 (w2)";
const UNCOMMANDED: &str = "w0 w1 w2";

/// Sends a prompt, and returns the result of its lookup.
async fn outcome(gateway: &Process) -> String {
    let response = gateway.chat(&chat_body(&"x".repeat(3_000), false)).await;
    assert_eq!(response.status(), 200);
    let outcome = header(&response, "x-covey-outcome").to_owned();
    response.bytes().await.unwrap();
    outcome
}

/// Sends a request to the Responses API, and returns the worker that served it.
async fn respond(gateway: &Process, input: &str, previous: Option<&str>) -> String {
    let body = json!({"model": MODEL, "input": input, "previous_response_id": previous});
    let response = response_of(gateway.post("/v1/responses").json(&body)).await;
    assert_eq!(response.status(), 200);
    let worker = header(&response, "x-covey-worker").to_owned();
    response.bytes().await.unwrap();
    worker
}

/// Waits for two saves, which outlasts any incident that a save would end.
async fn until_saved_twice(gateway: &Process) {
    gateway.until_above(SAVED, 1.0).await;
}

async fn until_incident(gateway: &Process, is_active: bool) {
    until("the incident starts or ends", || {
        has_incident(gateway, IncidentKind::StateUnusable) == is_active
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_files_of_earlier_releases_open_whole() {
    // The clock is set to shortly after the files were written, so that their coverage has not expired.
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let clock = WallClock::ahead_by(1_799_411_400 - now_s);

    for release in ["a3c09970", "0.1.0"] {
        let site = Site::new().await;
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let file = released.join(release).join("state/replica");
        fs::copy(file, site.dir.path().join("replica")).unwrap();

        // The second start reads what the first has saved.
        for start in 0..2 {
            let gateway = clock.start(&site.workers, &site.settings("")).await;
            assert_eq!(workers(&gateway), COMMANDED, "{release}");
            assert_eq!(outcome(&gateway).await, "hit", "{release}");
            for number in 0..8 {
                let holder = format!("w{}", number % 2);
                let previous = format!("resp_{holder}_{}", number / 2);
                let input = format!("{start} {number}");
                assert_eq!(respond(&gateway, &input, Some(&previous)).await, holder);
            }

            gateway.stop().await;
            let commands = fs::read(site.dir.path().join("commands")).unwrap();
            assert!(String::from_utf8_lossy(&commands).contains("removed"));
        }
        assert!(site.set_aside().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_weekend_costs_only_expired_coverage() {
    let site = Site::new().await;
    let before = site.start_and_command("").await;
    let holder = respond(&before, "first", None).await;
    before.stop().await;

    let clock = WallClock::ahead_by(90 * 3_600);
    let after = clock.start(&site.workers, &site.settings("")).await;
    assert_eq!(workers(&after), COMMANDED);
    after.until_above(SAVED, 6.0).await;
    assert_eq!(outcome(&after).await, "none", "the coverage has expired");
    for number in 0..10 {
        let input = number.to_string();
        assert_eq!(respond(&after, &input, Some("resp_1")).await, holder);
    }
    assert!(!has_incident(&after, IncidentKind::StateUnusable));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_survive_the_switch_to_mesh_mode() {
    let site = Site::new().await;
    site.start_and_command("").await.stop().await;
    // Release 0.1.0 wrote only the replica.
    fs::remove_file(site.dir.path().join("commands")).unwrap();

    let secret = secret();
    let settings = member(&secret) + "mesh.cluster = 'production'";
    for _ in 0..2 {
        let gateway = site.start(&settings).await;
        assert_eq!(workers(&gateway), COMMANDED);
        until_saved_twice(&gateway).await;
        assert!(!has_incident(&gateway, IncidentKind::StateUnusable));
        gateway.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_the_wrong_secret_loses_nothing() {
    let site = Site::new().await;
    let (right, wrong) = (secret_of(b'r'), secret_of(b'w'));
    site.start_and_command(&member(&right)).await.stop().await;
    let saved = fs::read(site.dir.path().join("replica")).unwrap();

    let mistaken = site.start(&member(&wrong)).await;
    assert_eq!(workers(&mistaken), COMMANDED);
    workers_command(&mistaken, &["remove", "added"]);
    workers_command(&mistaken, &["add", "w2"]);
    until_saved_twice(&mistaken).await;
    until_incident(&mistaken, true).await;
    mistaken.stop().await;
    assert_eq!(site.set_aside(), std::slice::from_ref(&saved));

    let corrected = site.start(&member(&right)).await;
    assert_eq!(workers(&corrected), UNCOMMANDED);
    assert_eq!(outcome(&corrected).await, "hit");
    until_saved_twice(&corrected).await;
    assert!(!site.set_aside().contains(&saved));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_file_is_kept_and_reported_until_it_is_deleted() {
    let later_format: fn(&mut Vec<u8>) = |bytes| bytes["covey replica ".len()] = b'9';
    let corrupt: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() / 2);

    for (damage, reason) in [
        (later_format, "it has format 9"),
        (corrupt, "it is corrupt"),
    ] {
        let site = Site::new().await;
        site.start_and_command("").await.stop().await;
        let replica = site.dir.path().join("replica");
        let mut bytes = fs::read(&replica).unwrap();
        damage(&mut bytes);
        fs::write(&replica, &bytes).unwrap();

        let first = site.start("").await;
        assert_eq!(workers(&first), COMMANDED);
        until_saved_twice(&first).await;
        until_incident(&first, true).await;
        first.stop().await;

        let second = site.start("").await;
        let expected = format!("replica.unused-1, because {reason}");
        until("the status names the file", || {
            String::from_utf8_lossy(&status(&second.admin, &[]).stdout).contains(&expected)
        })
        .await;
        assert_eq!(site.set_aside(), [bytes]);
        fs::remove_file(site.dir.path().join("replica.unused-1")).unwrap();
        until_incident(&second, false).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_was_set_aside_is_loaded_once_it_can_be_read() {
    let site = Site::new().await;
    site.start_and_command("").await.stop().await;

    // To a gateway that is rolled back, the files of the next format look like this.
    let set_format = |name: &str, format: u8| {
        let path = site.dir.path().join(name);
        let mut bytes = fs::read(&path).unwrap();
        bytes["covey replica ".len()] = format;
        fs::write(path, bytes).unwrap();
    };
    set_format("replica", b'3');
    set_format("commands", b'3');
    let rolled_back = site.start("").await;
    assert_eq!(workers(&rolled_back), UNCOMMANDED);
    workers_command(&rolled_back, &["drain", "w1"]);
    rolled_back.stop().await;

    set_format("replica.unused-1", b'2');
    set_format("commands.unused-1", b'2');
    let upgraded = site.start("").await;
    assert_eq!(workers(&upgraded), "added w0 (w1) (w2)");
    workers_command(&upgraded, &["add", "w1"]);
    assert_eq!(outcome(&upgraded).await, "hit");
    until_saved_twice(&upgraded).await;
    assert!(site.set_aside().is_empty());
    assert!(!has_incident(&upgraded, IncidentKind::StateUnusable));
}

#[tokio::test(flavor = "multi_thread")]
async fn at_the_limit_no_file_is_destroyed_and_commands_are_still_saved() {
    let site = Site::new().await;
    let replica = site.dir.path().join("replica");
    for number in 0..4 {
        fs::write(&replica, format!("unreadable {number}")).unwrap();
        site.start("").await.stop().await;
    }
    fs::write(&replica, "one too many").unwrap();

    let full = site.start_and_command("").await;
    full.until_above(SAVE_FAILED, 0.0).await;
    drop(full);
    assert_eq!(site.set_aside().len(), 4);
    assert_eq!(fs::read(&replica).unwrap(), b"one too many");

    let gateway = site.start("").await;
    assert_eq!(workers(&gateway), COMMANDED);
    fs::remove_file(site.dir.path().join("replica.unused-2")).unwrap();
    gateway.until_above(SAVED, 0.0).await;
    assert!(site.set_aside().contains(&b"one too many".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_neither_uses_nor_harms_the_files() {
    let site = Site::new().await;
    let secret = secret();
    site.start_and_command(&member(&secret)).await.stop().await;

    let other = site.start(&(member(&secret) + "mesh.cluster = 'b'")).await;
    assert_eq!(workers(&other), UNCOMMANDED);
    workers_command(&other, &["drain", "w0"]);
    other.stop().await;

    let gateway = site.start(&member(&secret)).await;
    assert_eq!(workers(&gateway), COMMANDED);
    assert_eq!(outcome(&gateway).await, "hit");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_another_mesh_is_using_stops_the_start() {
    let site = Site::new().await;
    let (ours, theirs) = (secret_of(b'o'), secret_of(b't'));
    let _running = site.start(&member(&ours)).await;
    let _same_mesh = site.start(&member(&ours)).await;

    for stranger in [member(&theirs), String::new()] {
        let settings = Process::settings("gateway", &urls(&site.workers));
        let settings = settings.with(&[&site.settings(&stranger)]);
        let mut child = Gateway::start("covey", covey(&[]), &settings)
            .unwrap()
            .child;
        assert_ne!(child.exit_code().await.unwrap(), Some(0));
        let log = child.log();
        assert!(log.contains("is in use by a running gateway"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_addition_and_a_removal_are_saved_when_the_command_returns_or_it_warns() {
    let site = Site::new().await;
    let gateway = site.start("save_interval = '1h'").await;

    let added = workers_command(&gateway, &["add", &format!("added={}", site.spare.url())]);
    assert!(
        site.has_saved(&site.spare) || added.contains("warning"),
        "{added}"
    );
    until("the addition is saved", || site.has_saved(&site.spare)).await;
    let removed = workers_command(&gateway, &["remove", "added"]);
    assert!(
        !site.has_saved(&site.spare) || removed.contains("warning"),
        "{removed}"
    );

    let unreachable = workers_command(&gateway, &["add", "down=http://127.0.0.1:1"]);
    assert!(
        unreachable.contains("is not saved in state_dir yet"),
        "{unreachable}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_gateway_in_a_shared_directory_reports_a_file_that_one_has_set_aside() {
    let site = Site::new().await;
    let replica = site.dir.path().join("replica");
    std::os::unix::fs::symlink("missing", replica).unwrap();

    let secret = secret();
    let late = site
        .start(&(member(&secret) + "save_interval = '1h'"))
        .await;
    let early = site.start(&member(&secret)).await;
    until_saved_twice(&early).await;
    early.stop().await;

    workers_command(&late, &["drain", "w0"]);
    late.until_above(SAVED, 0.0).await;
    until("the status names the renamed file", || {
        String::from_utf8_lossy(&status(&late.admin, &[]).stdout).contains("replica.unused-1")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_replica_does_not_bring_back_the_old_address_of_an_added_worker() {
    let site = Site::new().await;
    let (right, wrong) = (secret_of(b'r'), secret_of(b'w'));
    site.start_and_command(&member(&right)).await.stop().await;

    let successor = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    successor.state().start_time = "1764500000.5";
    let mistaken = site.start(&member(&wrong)).await;
    workers_command(&mistaken, &["remove", "added"]);
    workers_command(&mistaken, &["add", &format!("added={}", successor.url())]);
    until("the addition is saved", || site.has_saved(&successor)).await;
    mistaken.stop().await;

    // A seed that does not answer keeps the gateway joining for a few seconds.
    let seed = Mesh::seeds(&[free_address().unwrap()]);
    let probes_before = site.spare.probes("/metrics");
    let corrected = site.start(&(member(&right) + &seed)).await;
    until_saved_twice(&corrected).await;
    assert!(site.has_saved(&successor));
    assert_eq!(site.spare.probes("/metrics"), probes_before);
}
