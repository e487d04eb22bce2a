//! Predictions for engines with several caches: sliding windows, recurrent states, or a tier in host memory.
//!
//! The same conversations run with and without events, first with room in the caches and then under eviction. The
//! gateways have no setting that describes the caches.

use super::comparison::{Arm, Run};
use super::engine::Engine;
use super::installation::{HostTier, Installation, Options};
use super::model::Model;
use super::report::Report;
use super::rounds::{Rounds, Sample, failures};
use super::shape::Shape;
use crate::kit::*;

const SHAPES: [Shape; 3] = [Shape::Chat, Shape::Completions, Shape::Retrieval];
/// All conversations fit into the two engines, but not into their devices if they have a host tier.
const WITH_ROOM: Rounds<'static> = Rounds {
    shapes: &SHAPES,
    conversations: 8,
    turns: 5,
    words: 200,
};
/// The caches are full after the second turn.
const UNDER_EVICTION: Rounds<'static> = Rounds {
    shapes: &SHAPES,
    conversations: 16,
    turns: 6,
    words: 600,
};
/// Largest error of the sum of estimates.
const ESTIMATE_ERROR_MAX: f64 = 0.15;

/// What an engine has besides full attention on its device.
#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Cache {
    Window,
    Recurrent,
    Host,
}

impl Cache {
    fn model(self) -> Model {
        match self {
            Self::Window => Model::window(),
            Self::Recurrent => Model::recurrent(),
            Self::Host => Model::text(MODEL, 1),
        }
    }

    /// Returns two engines with blocks for 65,000 to 80,000 tokens each.
    fn options(self, model: &Model) -> [Options<'_>; 2] {
        let plain = Options::new(model);
        match self {
            Self::Window => [plain; 2],
            Self::Recurrent => {
                [Options {
                    cache_blocks: 512,
                    ..plain
                }; 2]
            }
            // One engine for each format of events. A block has 8 KiB, and a device must hold one whole context.
            Self::Host => [false, true].map(|is_self_describing| Options {
                cache_blocks: 288,
                host_tier: Some(HostTier {
                    bytes: 16 << 20,
                    is_self_describing,
                }),
                ..plain
            }),
        }
    }
}

pub(crate) async fn check(report: &mut Report, installation: &Installation, cache: Cache) {
    let model = cache.model();
    let engines = Engine::start_all(installation, &cache.options(&model)).await;
    let run = async |arm, rounds| Run::new(arm, rounds, &engines, &model).await;

    report.progress(&format!("{cache}: conversations with room in the caches"));
    // First, because the event of a reset does not say whether the host tier was cleared, too.
    let events = run(Arm::Events, WITH_ROOM).await;
    let text = run(Arm::Text, WITH_ROOM).await;
    let chance = run(Arm::RoundRobin, WITH_ROOM).await;
    print(&[
        (Arm::RoundRobin, &chance),
        (Arm::Text, &text),
        (Arm::Events, &events),
    ]);
    let what = format!("{cache}: exact predictions with room in the cache");
    let wrong = failures(&events.samples, Sample::is_exact);
    report.add(&what, 0.99, events.samples.len(), &wrong);
    check_i13(report, cache, [&chance, &text, &events]);

    report.progress(&format!("{cache}: conversations that outgrow the caches"));
    let events = run(Arm::Events, UNDER_EVICTION).await;
    let text = run(Arm::Text, UNDER_EVICTION).await;
    print(&[(Arm::Text, &text), (Arm::Events, &events)]);
    let what = format!("{cache}: exact predictions under eviction");
    let samples = since_first_loss(&events);
    let wrong = failures(samples, Sample::is_exact);
    report.add(&what, 0.95, samples.len(), &wrong);
    check_estimates(report, cache, since_first_loss(&text));
    check_losses(report, cache, [samples, since_first_loss(&text)]);

    if matches!(cache, Cache::Host) {
        check_stated_size(report, &engines).await;
    }
}

/// Checks that the gateways use the size of the host tier, if this version of the engine states it.
async fn check_stated_size(report: &mut Report, engines: &[Engine]) {
    if !engines[0].has_metric("vllm:kv_offload_config_info").await {
        report.progress("host: the engine does not state the size of its tier");
        return;
    }

    let gateway = gateway_at(&[engines[0].url()], &[NO_MODELS]).await;
    let read = async || gateway.router().link().records().first()?.capacity_tokens;
    let tokens = until_read("the cache size", read, Option::is_some).await;

    // 16 MiB are 2,048 blocks.
    let wrong = (tokens != Some(65_536)).then(|| format!("{tokens:?} tokens"));
    report.add(
        "host: gateways that use the stated size of the tier",
        1.0,
        1,
        wrong.as_slice(),
    );
}

fn print(runs: &[(Arm, &Run)]) {
    for (arm, run) in runs {
        let (predicted, cached) = sums(&run.samples);
        eprintln!("        {arm:<12}{predicted:>8} tokens predicted, {cached:>8} reported");
    }
}

/// Returns the predicted and the reported tokens.
fn sums(samples: &[Sample]) -> (u64, u64) {
    let sum = |of: fn(&Sample) -> u64| samples.iter().map(of).sum();
    (
        sum(|one| one.predicted_tokens),
        sum(|one| one.cached_tokens),
    )
}

/// Returns whether a turn only appends to the previous one, and has found less than half of it. The blocks of these
/// engines differ in size, so [`Sample::is_full_hit`] does not apply.
fn is_loss(sample: &Sample) -> bool {
    sample.shape != Shape::Retrieval && sample.cached_tokens * 2 < sample.previous_tokens
}

/// Returns the turns from the first loss on, because the earlier ones had room.
fn since_first_loss(run: &Run) -> &[Sample] {
    let first = run.samples.iter().position(is_loss);
    &run.samples[first.unwrap_or(run.samples.len())..]
}

fn check_i13(report: &mut Report, cache: Cache, [chance, text, events]: [&Run; 3]) {
    let loss = |shape: Shape| {
        let [with, without] = [events, text].map(|run| run.cached_tokens(shape));
        let misses = || {
            failures(events.follow_ups(), |one| {
                one.shape != shape || one.cached_tokens > 0
            })
        };
        (without == 0 || with * 100 < without * 99)
            .then(|| format!("{shape}: {with} instead of {without}: {:#?}", misses()))
    };
    let losses: Vec<String> = SHAPES.into_iter().filter_map(loss).collect();
    let what = format!("{cache}: shapes that keep 99 % of their cached tokens with events");
    report.add(&what, 1.0, SHAPES.len(), &losses);

    // I13 would also hold if both arms lost their caches.
    let what = format!("{cache}: follow-ups that find their cache without events");
    let appended = || {
        text.follow_ups()
            .filter(|one| one.shape != Shape::Retrieval)
    };
    let lost = failures(appended(), |one| !is_loss(one));
    report.add(&what, 0.99, appended().count(), &lost);
    let [by_chance, routed] = [chance, text].map(|run| sums(&run.samples).1);
    let weak = (by_chance * 10 > routed * 9).then(|| format!("{by_chance} of {routed} tokens"));
    let what = format!("{cache}: runs whose result chance cannot explain");
    report.add(&what, 1.0, 1, weak.as_slice());
}

fn check_estimates(report: &mut Report, cache: Cache, samples: &[Sample]) {
    let (predicted, cached) = sums(samples);
    let ratio = predicted as f64 / cached.max(1) as f64;
    let result = format!("{predicted} tokens estimated, {cached} reported: {ratio:.3}");
    report.progress(&result);
    let wrong = ((ratio - 1.0).abs() > ESTIMATE_ERROR_MAX).then_some(result);
    let what = format!("{cache}: sums of estimates within 15 % under eviction, without events");
    report.add(&what, 1.0, 1, wrong.as_slice());
}

/// Otherwise a gateway that always predicts a hit, or always a miss, could pass.
fn check_losses(report: &mut Report, cache: Cache, runs: [&[Sample]; 2]) {
    let uniform = |samples: &[Sample]| {
        let losses = samples.iter().filter(|one| is_loss(one)).count();
        let hits = samples.iter().filter(|one| one.cached_tokens > 0).count();
        (hits.min(losses) * 10 <= samples.len())
            .then(|| format!("{hits} hits and {losses} losses of {}", samples.len()))
    };
    let weak: Vec<String> = runs.into_iter().filter_map(uniform).collect();
    let what = format!("{cache}: runs under eviction with more than 10 % of both hits and losses");
    report.add(&what, 1.0, runs.len(), &weak);
}
