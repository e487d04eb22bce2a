//! Warm restart: three gateways with `state_dir` are killed at once. The engines continue, except one.

use std::collections::BTreeSet;
use std::path::Path;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client, Reply, RequestFormat};

use crate::kit::*;

/// Waits until each gateway uses all six workers, and until a save that has started after that is complete.
async fn until_saved(gateways: &[Process]) {
    let saves = "covey_state_saves_total{result=\"ok\"}";
    futures_util::future::join_all(gateways.iter().map(async |gateway| {
        until_metric(gateway, "covey_worker_up", &[], 6.0).await;
        gateway
            .until_above(saves, gateway.metric(saves).await + 1.0)
            .await;
    }))
    .await;
}

/// Sends a conversation of some turns. Each turn goes to another gateway than the previous one.
async fn chat(gateways: &[Process], conversation: usize, turns: usize) -> Reply {
    let message = |role, content: String| Message { role, content };
    let mut messages = vec![message(
        "user",
        format!("{conversation} is the topic. ").repeat(200),
    )];
    for turn in 1..turns {
        messages.extend([
            message("assistant", "Yes.".into()),
            message("user", format!("And {turn}?")),
        ]);
    }
    let chat = Chat {
        model: "demo",
        messages: &messages,
        expected_response: "Yes.",
    };
    let url = gateways[(conversation + turns) % 3].url("");
    Client::new()
        .unwrap()
        .send(&url, chat, RequestFormat::NonStreaming)
        .await
        .unwrap()
}

fn damage(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn coverage_drains_and_added_workers_survive_the_death_of_all_gateways() {
    let workers = Served::fleet(6, |_| String::new()).await;
    let mesh = Mesh::new().unwrap();
    let settings = Served::settings("gateway", &workers[..5]).with(&[
        "state_dir = 'state'",
        "save_interval = '1s'",
        "engines.allowed_networks = ['127.0.0.0/8']",
    ]);
    let mut gateways = Process::members(&mesh, 3, &settings).await;
    for change in [
        ["drain", "w0"],
        ["add", &format!("w5={}", workers[5].engine.url())],
    ] {
        let (code, _, error) =
            output_of(covey(&["workers", "--admin", &gateways[0].admin]).args(change));
        assert_eq!(code, Some(0), "{error}");
    }

    until_saved(&gateways).await;
    // The engine of w4 will restart. 40 conversations are at other workers.
    let (mut kept, mut lost, mut used) = (Vec::new(), Vec::new(), BTreeSet::new());
    for conversation in 0.. {
        let worker = chat(&gateways, conversation, 1).await.worker.unwrap();
        if worker == "w4" { &mut lost } else { &mut kept }.push(conversation);
        used.insert(worker);
        if kept.len() >= 40 && used.len() == 5 {
            break;
        }
        assert!(conversation < 500, "only {used:?} get requests");
    }
    until_saved(&gateways).await;

    gateways.iter_mut().for_each(|it| it.child.kill());
    workers[4]
        .post_json("/covey/fault", &serde_json::json!({"kind": "restart"}))
        .await;
    // This gateway must get its replica from the others.
    damage(&gateways[1].child.path("state/replica"));
    gateways
        .iter_mut()
        .for_each(|it| it.child.restart().unwrap());
    for gateway in &mut gateways {
        gateway.listening().await;
        gateway.started().await;
    }

    until_saved(&gateways).await;

    let mut hits = 0;
    for conversation in &kept[..40] {
        let reply = chat(&gateways, *conversation, 2).await;
        hits += usize::from(reply.cached_tokens > reply.prompt_tokens * 3 / 4);
    }
    eprintln!("{hits} of 40 conversations hit after the restart of all gateways");
    assert!(hits >= 39, "{hits} of 40");
    for conversation in lost {
        let reply = chat(&gateways, conversation, 2).await;
        assert_eq!(
            reply.predicted_tokens.unwrap_or(0),
            0,
            "the engine has restarted"
        );
    }
    for conversation in 1_000..1_040 {
        assert_ne!(
            chat(&gateways, conversation, 1).await.worker.unwrap(),
            "w0",
            "it is drained"
        );
    }
}
