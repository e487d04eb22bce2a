//! The prefix index for SGLang's router. The client is created from the schema file, and the hashes are computed as
//! SGLang's engines do.

mod client;
mod hostile;
mod slow;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use covey_gateway::indexer::{PrefixRequest, PrefixResponse};
use prost_reflect::prost::Message as _;
use ring::digest::{Context, SHA256};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::interval;
use tonic::Code;

use self::client::Client;
use crate::kit::*;

const PAGE: usize = 4;

/// Returns the hashes of a prompt's pages. With speculative decoding by EAGLE, each unit is a token with its successor.
fn keys(tokens: &[u32], page: usize, is_eagle: bool, salt: Option<&str>) -> Vec<i64> {
    let units: Vec<Vec<u32>> = match is_eagle {
        true => tokens.windows(2).map(<[u32]>::to_vec).collect(),
        false => tokens.iter().map(|token| vec![*token]).collect(),
    };
    let mut previous = salt.map(|salt| {
        let mut context = Context::new(&SHA256);
        context.update(b"sglang-cache-salt-v1\0");
        context.update(salt.as_bytes());
        context.finish()
    });
    let mut keys = Vec::new();
    for page in units.chunks(page) {
        let mut context = Context::new(&SHA256);
        previous
            .iter()
            .for_each(|digest| context.update(digest.as_ref()));
        page.iter()
            .flatten()
            .for_each(|token| context.update(&token.to_le_bytes()));
        let digest = context.finish();
        keys.push(i64::from_be_bytes(
            digest.as_ref()[..8].try_into().expect("eight bytes"),
        ));
        previous = Some(digest);
    }
    keys
}

/// An engine whose events have the format of SGLang 0.5.
struct Engine {
    socket: Publisher,

    /// Copies of each page by the memory that contains them.
    held: BTreeSet<(i64, &'static str)>,
}

impl Engine {
    async fn start() -> Self {
        Self {
            socket: Publisher::start().await,
            held: BTreeSet::new(),
        }
    }

    /// Stores pages of a prompt that the memory does not contain yet: one event for each.
    async fn store(&mut self, tokens: &[u32], medium: &'static str) {
        let (mut events, mut parent) = (Vec::new(), None);
        for (page, hash) in tokens.chunks(PAGE).zip(keys(tokens, PAGE, false, None)) {
            if self.held.insert((hash, medium)) {
                events.push(json!({"type": "BlockStored", "block_hashes": [hash], "parent_block_hash": parent,
                    "token_ids": page, "block_size": PAGE, "medium": medium}));
            }
            parent = Some(hash);
        }
        self.socket.publish(&events).await;
    }

    async fn remove(&mut self, hash: i64, medium: &'static str) {
        if self.held.remove(&(hash, medium)) {
            self.socket
                .publish(&[
                    json!({"type": "BlockRemoved", "block_hashes": [hash], "medium": medium}),
                ])
                .await;
        }
    }

    /// Returns the number of pages that the engine has from the start, by comparing each.
    fn prefix(&self, hashes: &[i64]) -> u32 {
        let has = |hash: &i64| {
            ["GPU", "CPU_PINNED"]
                .iter()
                .any(|medium| self.held.contains(&(*hash, medium)))
        };
        hashes.iter().take_while(|hash| has(hash)).count() as u32
    }
}

/// Starts an indexer that reads the events of one engine.
async fn with_one_engine() -> (TestGateway, Engine, FakeWorker) {
    let (worker, engine) = (
        FakeWorker::start(|_| vec![chat_json("unused")]).await,
        Engine::start().await,
    );
    let indexer = indexer_at(
        &[worker.url()],
        &[&format!("w0.events = '{}'", engine.socket.endpoint)],
    )
    .await;
    indexer.ready().await;
    until_subscribed(&engine.socket, 1).await;
    (indexer, engine, worker)
}

/// Waits until the indexer finds all hashes.
async fn until_found(client: &Client, hashes: &[i64]) {
    let read = async || client.matches(hashes, 0).await.unwrap_or_default();
    until_read("all hashes", read, |found| {
        found.iter().any(|it| it.1 as usize == hashes.len())
    })
    .await;
}

/// Hazard: the indexer changes or drops the hashes of partial pages, of EAGLE's pairs or of salted prompts. The events
/// contain the golden hashes of SGLang, and the queries contain hashes that are computed from the tokens.
#[tokio::test(flavor = "multi_thread")]
async fn golden_hashes_in_events_are_found() {
    let tens = [
        978178666101069530,
        -895308556211281782,
        -8033692805846017938,
        835415944263129316,
    ];
    for (tokens, page, is_eagle, salt, golden) in [
        (
            &[1, 2, 3, 4][..],
            4,
            false,
            None,
            &[-3488128144981237669_i64][..],
        ),
        (
            &[1, 2, 3, 4, 5],
            4,
            false,
            None,
            &[-3488128144981237669, -3787494577174227566],
        ),
        (&[10, 20, 30, 40, 50, 60, 70, 80], 2, false, None, &tens),
        (&[10, 20, 30, 40], 4, true, None, &[-2735951481331064195]),
        (
            &[10, 20, 30, 40, 50],
            2,
            true,
            None,
            &[-8847804484166691499, 4989791362144317498],
        ),
        (
            &[1, 2, 3, 4, 5, 6],
            4,
            true,
            None,
            &[-638950109823820341, 3604587133525381017],
        ),
        (
            &[5, 6, 7, 8, 9, 10, 11, 12, 13],
            4,
            true,
            None,
            &[-2900568514773989563, -322435596280658912],
        ),
        (&[10, 20], 4, true, None, &tens[..1]),
        (
            &[1, 2, 3, 4],
            4,
            false,
            Some("tenant-a"),
            &[3718046898735569995],
        ),
    ] {
        let (indexer, mut engine, _worker) = with_one_engine().await;
        let units = if is_eagle {
            json!(tokens.windows(2).collect::<Vec<_>>())
        } else {
            json!(tokens)
        };
        let event = json!({"type": "BlockStored", "block_hashes": golden, "parent_block_hash": null, "token_ids": units,
            "block_size": page, "medium": "GPU", "cache_salt": salt});
        engine.socket.publish(&[event]).await;
        until_found(
            &Client::new(&indexer).await,
            &keys(tokens, page, is_eagle, salt),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kill_switch_hides_the_coverage_from_the_router() {
    let (indexer, mut engine, _worker) = with_one_engine().await;
    let client = Client::new(&indexer).await;
    engine.store(&[1, 2, 3, 4], "GPU").await;
    let hashes = keys(&[1, 2, 3, 4], PAGE, false, None);
    until_found(&client, &hashes).await;
    let file = indexer.dir.path().join("covey.toml");
    let text = std::fs::read_to_string(&file).expect("it is there");
    for (mode, matches) in [("off", 0), ("shadow", 0), ("on", 1)] {
        std::fs::write(&file, format!("routing_mode.'*' = '{mode}'\n{text}")).expect("written");
        assert_eq!(status_of(indexer.admin_post("/reload")).await, 200);
        assert_eq!(
            client.matches(&hashes, 0).await.expect("it answers").len(),
            matches,
            "{mode}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_hosts_cannot_use_an_indexer() {
    use clap::Parser as _;
    use covey_gateway::cli::args::{Cli, Command};
    let load = |flags: &[&str]| {
        let flags = ["covey", "indexer", "--worker=http://10.0.0.1:30000"]
            .iter()
            .chain(flags);
        let Command::Indexer(args) = Cli::try_parse_from(flags).expect("valid flags").command
        else {
            panic!("indexer")
        };
        args.load()
            .expect_err("not a valid configuration")
            .to_string()
    };
    assert!(load(&["--listen=0.0.0.0:50051"]).contains("must be a loopback address"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "engines.discover_events = false").expect("written");
    let config = format!("--config={}", file.path().display());
    assert!(load(&[&config]).contains("engines.events_port"));
}
