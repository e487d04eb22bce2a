//! Load and placements of requests with all possible ends.

use proptest::prelude::*;

use super::*;

/// Hazard: other gateways do not find a long prompt while it is computed.
#[test]
fn prompts_are_placed_on_acceptance_and_queued_until_the_response_starts() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let key = key(&prompt(1));
    let load = || rig.plugin.own_load(&id("a"));
    let mut routed = rig.route(&key);
    rig.plugin.accepted(&mut routed.ticket, &key);
    assert_eq!(rig.placed_workers(), [id("a")]);
    assert_eq!(
        load(),
        Load {
            requests: 1,
            queued_tokens: 400
        }
    );
    rig.plugin.answering(&mut routed.ticket);
    rig.plugin.answering(&mut routed.ticket);
    assert_eq!(
        load(),
        Load {
            requests: 1,
            queued_tokens: 0
        },
        "only the first call has an effect"
    );
    drop(routed);
    assert_eq!(load(), Load::default());
}

/// Hazard: the computed part of the prompt is unknown, so nothing is added, and all tokens are removed from the load.
#[test]
fn a_request_that_ends_before_the_first_token_leaves_no_load() {
    for end in [
        None,
        Some(End::Aborted),
        Some(End::Failed),
        Some(End::Completed),
    ] {
        let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
        let key = key(&prompt(1));
        let mut routed = rig.route(&key);
        rig.plugin.accepted(&mut routed.ticket, &key);
        match end {
            None => drop(routed),
            Some(end) => rig.plugin.ended(routed.ticket, &key, b"never read", end),
        }
        assert_eq!(rig.placed_workers(), [id("a")], "{end:?}");
        assert_eq!(rig.plugin.own_load(&id("a")), Load::default(), "{end:?}");
    }
}

proptest! {
    /// The load is always that of the open requests.
    #[test]
    fn load_equals_the_open_requests(moves in prop::collection::vec((0u8..7, any::<prop::sample::Index>()), 1..120)) {
        let plugin = Plugin::new(&PluginConfig { policy: Policy::LeastLoad, seed: 5, ..PluginConfig::default() });
        let names = [id("a"), id("b"), id("c")];
        names.iter().for_each(|name| plugin.worker_seen(name));
        let key = key(&prompt(1));
        let mut open: Vec<Routed> = Vec::new();
        for (what, which) in moves {
            if what <= 1 || open.is_empty() {
                open.push(plugin.route(&key, &Hints::default()).expect("all are usable"));
            } else {
                let at = which.index(open.len());
                match what {
                    2 => plugin.accepted(&mut open[at].ticket, &key),
                    3 => plugin.ended(open.swap_remove(at).ticket, &key, b"x", End::Completed),
                    4 => plugin.ended(open.swap_remove(at).ticket, &key, b"", End::Failed),
                    5 => plugin.answering(&mut open[at].ticket),
                    _ => drop(open.swap_remove(at)),
                }
            }
            for name in &names {
                let mine = || open.iter().filter(|routed| routed.worker == *name);
                let requests = mine().count() as u32;
                let queued_tokens = mine().filter(|routed| !routed.ticket.is_answering()).count() as u64 * 400;
                prop_assert_eq!(plugin.own_load(name), Load { requests, queued_tokens });
            }
        }
        plugin.worker_removed(&names[0]);
        open.clear();
        let mut sampled = Vec::new();
        plugin.parts.workers.sample(&mut sampled);
        prop_assert_eq!(sampled.len(), 3);
        prop_assert!(sampled.iter().all(|(_, load)| *load == Load::default()));
    }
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
    let (plugin, _) = on_a_clock();
    let changes: Arc<AtomicU64> = Arc::default();
    plugin.connect(Counter(Arc::clone(&changes)));
    plugin.worker_seen(&id("a"));
    let key = long_prompt(1);
    let mut ticket = plugin
        .route(&key, &Hints::default())
        .expect("it is usable")
        .ticket;
    assert_eq!(changes.load(Ordering::Relaxed), 1, "sent");
    (0..50).for_each(|_| plugin.answering(&mut ticket));
    assert_eq!(changes.load(Ordering::Relaxed), 2, "first token");
    plugin.ended(ticket, &key, &[], End::Completed);
    assert_eq!(changes.load(Ordering::Relaxed), 3, "end");
}
