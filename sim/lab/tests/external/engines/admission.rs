//! Twice as many agents as the cache of a real engine holds, with and without admission.

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{BLOCK_TOKENS, Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const CACHE_BLOCKS: usize = 288;
const PROMPT_BYTES: usize = 3_000;
/// Turns of the warm-up, and of the measurement.
const TURNS: u64 = 120;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::wide();
    let options = Options {
        cache_blocks: CACHE_BLOCKS,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let (tokens, _) = Agents::start(&[engines[0].url()], model.name, 1, PROMPT_BYTES)
        .mean_tokens(6)
        .await;
    let (clients, mut computed) = (
        2 * CACHE_BLOCKS * BLOCK_TOKENS / tokens as usize,
        Vec::new(),
    );
    for setting in [
        "admission_control.'*' = false",
        "admission_control.'*' = true",
    ] {
        let setup = Setup {
            gateways: 2,
            tokenizer: None,
            endpoints: Endpoints::None,
            extra: &[setting],
        };
        let fleet = Fleet::start(&engines, setup).await;
        let mut agents = Agents::start(&fleet.urls(), model.name, clients, PROMPT_BYTES);
        agents.mean_tokens(TURNS).await;
        let (all, uncached) = agents.mean_tokens(TURNS).await;
        report.progress(&format!(
            "{setting}: {clients} agents compute {uncached} of {all} prompt tokens in a turn"
        ));
        computed.push(uncached);
    }
    let failure = (2 * computed[1] > computed[0]).then(|| format!("{computed:?}"));
    report.add(
        "admission halves the computed prompt tokens",
        1.0,
        1,
        failure.as_slice(),
    );
}
