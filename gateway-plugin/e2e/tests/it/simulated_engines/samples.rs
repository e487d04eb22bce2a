//! A burst of several samples for each of a few prompts, as in reinforcement learning.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::kit::*;

const PROMPTS: usize = 8;
const SAMPLES: usize = 8;

/// Hazard: a guess at the engines' slots makes them look full, so that the samples of a prompt are spread over all of them.
#[tokio::test(flavor = "multi_thread")]
async fn the_samples_of_a_prompt_stay_together_and_all_workers_are_used() {
    let speeds = "--model=demo\n--prefill-tokens-per-s=20000\n--decode-step-ms=20";
    let engines = Served::fleet(4, |_| speeds.to_owned()).await;
    let urls = Vec::from_iter(engines.iter().map(|served| served.engine.url()));
    let gateway = gateway_at(&urls, &[NO_MODELS]).await;
    gateway.ready().await;

    let placements = join_all((0..PROMPTS * SAMPLES).map(async |number| {
        let prompt = number / SAMPLES;
        let mut body = chat("demo", prompt, 2_000);
        body["max_tokens"] = 100.into();
        (prompt, worker_of(&gateway, &body).await)
    }));
    let placements = BTreeSet::from_iter(placements.await);

    let workers = BTreeSet::from_iter(placements.iter().map(|(_, worker)| worker));
    assert!(
        placements.len() <= 2 * PROMPTS && workers.len() == 4,
        "{placements:?}"
    );
}
