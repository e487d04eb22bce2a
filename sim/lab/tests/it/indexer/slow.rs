//! Ten thousand queries each, which take long without optimization.

use super::*;

/// A random number generator (xorshift) with a fixed seed.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    /// A prompt: one of some prefixes, and one of some ends. Many prompts end within a page.
    fn prompt(&mut self) -> Vec<u32> {
        let (start, end) = (self.below(40) as u32, self.below(2_000) as u32);
        let lengths = (8 + 4 * (start % 7), 1 + end % 60);
        (0..lengths.0)
            .map(|nth| start * 1_000 + nth)
            .chain((0..lengths.1).map(|nth| 1_000_000 + end * 100 + nth))
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_router_finds_what_a_brute_force_search_finds_in_10_000_prompts() {
    let mesh = Mesh::new().unwrap();
    let (mut workers, mut engines) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        workers.push(FakeWorker::start(|_| vec![chat_json("unused")]).await);
        engines.push(Engine::start().await);
    }
    let urls: Vec<String> = workers.iter().map(FakeWorker::url).collect();
    let events: Vec<String> = engines
        .iter()
        .enumerate()
        .map(|(nth, engine)| format!("w{nth}.events = '{}'", engine.socket.endpoint))
        .collect();
    let events = events.join("\n");
    let one = indexer_at(&urls, &[&mesh.member("one"), &events]).await;
    let two = indexer_at(&urls, &[&mesh.member("two"), &events]).await;
    one.ready().await;
    two.ready().await;
    let clients = [Client::new(&one).await, Client::new(&two).await];
    for engine in &engines {
        until_subscribed(&engine.socket, 2).await;
    }
    let mut random = Random(7);
    store_random_prompts(&mut engines, &mut random).await;
    let blocks = |engine: &Engine| {
        engine
            .held
            .iter()
            .map(|(hash, _)| *hash)
            .collect::<BTreeSet<_>>()
            .len()
    };
    let stored: usize = engines.iter().map(blocks).sum();
    for gateway in [&one, &two] {
        until("all events are applied", || {
            let shown = gateway.running.gateway().covey().subscribers();
            shown.iter().filter_map(|feed| feed.blocks).sum::<usize>() == stored && shown.len() == 4
        })
        .await;
    }
    let (mut times, mut found) = (Vec::new(), 0);
    for nth in 0..10_000 {
        let hashes = keys(&random.prompt(), PAGE, false, None);
        let max = if nth % 10 == 0 {
            1 + random.below(5) as u32
        } else {
            0
        };
        let seen = &hashes[..hashes
            .len()
            .min(if max == 0 { usize::MAX } else { max as usize })];
        let expected = urls
            .iter()
            .zip(&engines)
            .map(|(url, engine)| (url.clone(), engine.prefix(seen)));
        let expected: BTreeMap<String, u32> = expected.filter(|(_, blocks)| *blocks > 0).collect();
        let start = Instant::now();
        let matches = clients[nth % 2]
            .matches(&hashes, max)
            .await
            .expect("it answers");
        times.push(start.elapsed());
        assert!(
            matches.is_sorted_by(|one, next| one.1 >= next.1),
            "the longest is first: {matches:?}"
        );
        found += usize::from(!matches.is_empty());
        assert_eq!(
            matches.into_iter().collect::<BTreeMap<_, _>>(),
            expected,
            "prompt {nth}"
        );
    }
    times.sort_unstable();
    eprintln!(
        "{found} of 10000 prompts were found; median {:?}, p99 {:?}",
        times[5_000], times[9_900]
    );
    assert!(found > 2_000);
    check_unusual_calls(&clients[0]).await;
}

/// Lets the engines store 3,000 prompts, and evict blocks of some.
async fn store_random_prompts(engines: &mut [Engine], random: &mut Random) {
    for _ in 0..3_000 {
        let (tokens, nth) = (random.prompt(), random.below(4) as usize);
        engines[nth]
            .store(
                &tokens,
                if random.below(4) == 0 {
                    "CPU_PINNED"
                } else {
                    "GPU"
                },
            )
            .await;
        if random.below(3) == 0 {
            let hashes = keys(&tokens, PAGE, false, None);
            let hash = hashes[random.below(hashes.len() as u64) as usize];
            engines[nth].remove(hash, "GPU").await;
        }
    }
}

async fn check_unusual_calls(client: &Client) {
    let refused = client
        .call("GetExternalKvHitCounts", Vec::new())
        .await
        .expect_err("not supported");
    assert!(
        refused.code() == Code::Unimplemented
            && refused.message().starts_with("GetExternalKvHitCounts"),
        "{refused}"
    );
    // The longest request that a router sends: 8 MiB.
    assert_eq!(
        client
            .matches(&vec![1; 1 << 20], 0)
            .await
            .expect("it answers"),
        []
    );
}

/// Four connections send 2,000 queries per second for 512 pages each, while the engine stores 200 prompts per second.
/// The latency is printed and not checked, because other tests run at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_queries_are_correct_while_events_arrive() {
    let (indexer, mut engine, _worker) = with_one_engine().await;
    let tokens: Vec<u32> = (5_000_000..).take(512 * PAGE).collect();
    engine.store(&tokens, "GPU").await;
    let hashes = keys(&tokens, PAGE, false, None);
    until_found(&Client::new(&indexer).await, &hashes).await;
    let storing = tokio::spawn(async move {
        let (mut random, mut ticks) = (Random(7), interval(Duration::from_millis(5)));
        // A busy machine must not collect a backlog of events.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            engine.store(&random.prompt(), "GPU").await;
        }
    });
    let request = PrefixRequest {
        hashes,
        max_blocks: 0,
    }
    .encode_to_vec();
    let mut querying = JoinSet::new();
    for _ in 0..4 {
        let (client, request) = (Client::new(&indexer).await, request.clone());
        querying.spawn(async move {
            let (mut times, mut ticks) = (Vec::new(), interval(Duration::from_millis(2)));
            for _ in 0..2_500 {
                ticks.tick().await;
                let start = Instant::now();
                let reply = client
                    .call("MatchExternalKvPrefix", request.clone())
                    .await
                    .expect("it answers");
                times.push(start.elapsed());
                assert_eq!(
                    PrefixResponse::decode(&reply[..])
                        .expect("a response")
                        .best_prefix_blocks,
                    512
                );
            }
            times
        });
    }
    let mut times = querying.join_all().await.concat();
    assert!(!storing.is_finished());
    times.sort_unstable();
    eprintln!(
        "{} queries under load: median {:?}, p99 {:?}",
        times.len(),
        times[5_000],
        times[9_900]
    );
}
