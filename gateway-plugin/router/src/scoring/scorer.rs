//! [`Scorer`] holds the state that all comparisons of workers share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use strum::EnumCount as _;

use super::pending::PendingPrompts;
use super::prefixes::Prefixes;
use crate::clock::Clock;
use crate::config::Policy;
use crate::index::UnknownRule;
use crate::mesh::MeshLink;
use crate::workers::{Fleet, WorkerNo};

/// What a [`Comparison`](super::Comparison) reads and updates, apart from its snapshots.
pub(crate) struct Scorer {
    pub(crate) policy: Policy,
    pub(super) clock: Clock,
    pub(super) fleet: Arc<Fleet>,
    pub(super) link: Arc<MeshLink>,
    pub(crate) pending: Arc<PendingPrompts>,
    pub(crate) prefixes: Arc<Prefixes>,
    /// The number of requests routed to a worker whose KV events cannot be used, indexed by [`UnknownRule`].
    unknown_rules: [AtomicU64; UnknownRule::COUNT],
}

impl Scorer {
    /// Creates a scorer that has seen no prompts.
    pub(crate) fn new(
        policy: Policy,
        clock: Clock,
        fleet: Arc<Fleet>,
        link: Arc<MeshLink>,
    ) -> Self {
        Self {
            policy,
            clock,
            fleet,
            link,
            pending: Arc::default(),
            prefixes: Arc::new(Prefixes::new()),
            unknown_rules: Default::default(),
        }
    }

    /// Records a decision for a worker whose KV events cannot be used.
    pub(super) fn count_unknown_rule(&self, rule: UnknownRule) {
        self.unknown_rules[rule as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many decisions [`Self::count_unknown_rule`] has recorded for `rule`.
    pub(crate) fn unknown_rule_requests(&self, rule: UnknownRule) -> u64 {
        self.unknown_rules[rule as usize].load(Ordering::Relaxed)
    }

    /// Returns whether a worker has just restarted or cleared its cache, so that the peers' pending prompts are void.
    pub(super) fn has_lost_cache(&self, no: WorkerNo) -> bool {
        let fleet = self.fleet.peek();
        let now = self.clock.now();
        fleet
            .worker(no)
            .is_some_and(|worker| worker.has_just_lost_cache(now))
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::{Incarnation, WorkerId};
    use covey_prompt::{Api, Request};

    use super::*;
    use crate::clock::Instant;
    use crate::config::{Config, WorkerSpec};
    use crate::scoring::{Attempt, Comparison, Moment};
    use crate::workers::ModelCard;

    #[test]
    fn a_prompt_in_flight_attracts_an_equal_prompt() {
        let ids = ["a", "b", "c"].map(|name| WorkerId::new(name, 0).expect("a name"));
        let mut config = Config::new(ids.iter().cloned().map(WorkerSpec::new).collect());
        for worker in &mut config.workers {
            worker.models.extend(ModelCard::name_of("m"));
        }

        let fleet = Arc::new(Fleet::default());
        fleet.configure(&config);
        let link = Arc::new(MeshLink::new(&fleet));
        let now = Instant::from_micros(1);
        let scorer = Scorer::new(
            Policy::CacheAware,
            Clock::new(move || now),
            Arc::clone(&fleet),
            link,
        );

        let snapshot = fleet.snapshot();
        let model = snapshot.models().find(None).expect("the default model");
        let body = format!(r#"{{"prompt": "{}"}}"#, "word ".repeat(1_000));
        let request = Request::read(
            Some(Api::Completions),
            body.as_bytes(),
            |_| std::borrow::Cow::Borrowed(&model.format),
            &|| 0,
        );

        let holder = fleet.intern(&ids[2]);
        let chain = request.prompt.key.chain();
        let pending = scorer
            .pending
            .lock()
            .add(&holder, &Incarnation::unknown(), 0, chain, |_| true);
        assert!(pending.is_some());

        for random in 0..20 {
            let comparison = Comparison {
                scorer: &scorer,
                fleet: &snapshot,
                index: &scorer.link.index_snapshot(),
                is_stale: false,
                model,
                request: &request,
                attempt: &Attempt::default(),
                offered: None,
                moment: Moment { now, random },
                turn: random,
            };
            assert_eq!(
                comparison.run(|_, ranking| ranking.chosen.worker),
                Ok(holder.no())
            );
        }
    }
}
