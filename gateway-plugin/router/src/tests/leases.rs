//! Load and placements of requests with all possible ends.

use proptest::prelude::*;

use super::*;

#[test]
fn prompts_are_queued_until_the_first_token() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let key = key(&prompt(1));
    let load = || worker(&rig.router, "a").local_load();
    let mut lease = rig.route(&key);
    lease.responded(200);
    assert_eq!(
        load(),
        Load {
            requests: 1,
            queued_tokens: 400,
            pinned_tokens: 400,
            ..Load::default()
        }
    );
    lease.first_token();
    lease.first_token();
    assert_eq!(
        load(),
        Load {
            requests: 1,
            pinned_tokens: 400,
            ..Load::default()
        },
        "only the first call has an effect"
    );
    drop(lease);
    assert_eq!(load(), Load::default());
}

/// Hazard: the computed part of the prompt is unknown, so nothing is added, and all tokens are removed from the load.
#[test]
fn a_request_that_ends_before_the_first_token_leaves_no_load() {
    for end in [
        None,
        Some(End::Aborted),
        Some(End::Failed(Failure::Broken)),
        Some(End::Completed),
    ] {
        let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
        let key = key(&prompt(1));
        let mut lease = rig.route(&key);
        lease.responded(200);
        match end {
            None => drop(lease),
            Some(end) => lease.finish(end),
        }
        let placed = usize::from(end == Some(End::Completed));
        assert_eq!(rig.placed_workers().len(), placed, "{end:?}");
        assert_eq!(
            worker(&rig.router, "a").local_load(),
            Load::default(),
            "{end:?}"
        );
    }
}

proptest! {
    /// The load is always that of the open requests.
    #[test]
    fn load_equals_the_open_requests(moves in prop::collection::vec((0u8..7, any::<prop::sample::Index>()), 1..120)) {
        let names = ["a", "b", "c"];
        let (router, _) = on_a_clock(Config { policy: Policy::LeastLoad, ..config(&names) });
        let key = key(&prompt(1));
        let mut open: Vec<Lease> = Vec::new();
        for (what, which) in moves {
            if what <= 1 || open.is_empty() {
                open.push(route(&router, &key));
            } else {
                let at = which.index(open.len());
                match what {
                    2 => open[at].responded(200),
                    3 => open.swap_remove(at).finish(End::Completed),
                    4 => open.swap_remove(at).finish(End::Failed(Failure::Broken)),
                    5 => open[at].first_token(),
                    _ => drop(open.swap_remove(at)),
                }
            }
            for name in names {
                let mine = || open.iter().filter(|lease| *lease.worker().id() == id(name));
                let requests = mine().count() as u32;
                let queued_tokens = mine().filter(|lease| !lease.has_first_token()).count() as u64 * 400;
                let pinned_tokens = u64::from(requests) * 400;
                let load = Load { requests, queued_tokens, pinned_tokens, ..Load::default() };
                prop_assert_eq!(worker(&router, name).local_load(), load);
            }
        }
        let _in_use = worker(&router, "a");
        router.configure(Config { policy: Policy::LeastLoad, ..config(&names[1..]) }).expect("valid settings");
        open.clear();
        let mut sampled = Vec::new();
        router.mesh_host(ReplicaId(1), None).sample_load(&mut sampled);
        prop_assert_eq!(sampled, []);
        prop_assert!(router.fleet_snapshot().all().all(|it| it.local_load() == Load::default()));
    }
}

#[test]
fn each_sequence_of_a_request_counts_as_load() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let body = serde_json::json!({"prompt": "a".repeat(400), "n": 64}).to_string();
    let request = rig.router.read(Some(Api::Completions), body.as_bytes());
    let lease = rig.router.route(&Arc::new(request)).expect("a is eligible");
    let load = || worker(&rig.router, "a").local_load();
    assert_eq!((load().requests, load().queued_tokens), (64, 100));
    drop(lease);
    assert_eq!(load(), Load::default());
}

/// Hazard: load is reported late, or for each part of a response.
#[test]
fn load_changes_are_reported_three_times_for_each_request() {
    struct Counter(Arc<AtomicU64>);
    impl Sink for Counter {
        fn submit(&self, _: Local) -> bool {
            true
        }

        fn load_changed(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    let (router, _) = on_a_clock(config(&["a"]));
    let changes: Arc<AtomicU64> = Arc::default();
    router.link().connect(Counter(Arc::clone(&changes)));
    let key = long_prompt(1);
    let mut lease = route(&router, &key);
    assert_eq!(changes.load(Ordering::Relaxed), 1, "sent");
    (0..50).for_each(|_| lease.first_token());
    assert_eq!(changes.load(Ordering::Relaxed), 2, "first token");
    lease.finish(End::Completed);
    assert_eq!(changes.load(Ordering::Relaxed), 3, "end");
}
