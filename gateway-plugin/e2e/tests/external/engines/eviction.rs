//! Predictions for every shape of text, when the conversations outgrow both caches.

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::model::Model;
use super::report::Report;
use super::rounds::{Rounds, Sample, failures};
use super::shape::Shape;

pub(crate) async fn check(report: &mut Report, engines: &[Engine], model: &Model) {
    report.progress("conversations that outgrow the caches");
    for engine in engines {
        engine.reset().await;
    }
    let setup = Setup {
        gateways: 2,
        tokenizer: Some(model),
        endpoints: Endpoints::Reported,
        extra: &[],
    };
    let fleet = Fleet::start(engines, setup).await;
    // The caches are full after the second turn.
    let rounds = Rounds {
        shapes: &Shape::TEXT,
        conversations: 8,
        turns: 4,
        words: 600,
    };
    let mut samples = rounds.run(&fleet, engines[0].kind).await;
    // Only the turns from the first loss on count, because the earlier ones had room.
    let first_loss = samples.iter().position(|sample| !sample.is_full_hit());
    samples.drain(..first_loss.unwrap_or(samples.len()));
    report.add(
        "text: exact predictions under eviction",
        0.95,
        samples.len(),
        &failures(&samples, Sample::is_exact),
    );

    // Otherwise a gateway that always predicts a hit, or always a miss, could pass.
    let hits = samples.iter().filter(|one| one.is_full_hit()).count();
    let mix = format!("{hits} of {} were full hits", samples.len());
    report.progress(&mix);
    let is_uniform = hits.min(samples.len() - hits) * 10 <= samples.len();
    report.add(
        "text: runs under eviction with more than 10 % of both hits and losses",
        1.0,
        1,
        is_uniform.then_some(mix).as_slice(),
    );
}
