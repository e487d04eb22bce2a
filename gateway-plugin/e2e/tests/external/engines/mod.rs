//! Real engines on the CPU behind the gateways of one mesh: `make check-vllm` and `make check-sglang`. Not part of a
//! plain `cargo test`, because it needs an installation of the engine.
//!
//! `ARGS` selects [`Part`]s.

mod adapters;
mod admission;
mod cache_history;
mod calibrate;
mod comparison;
mod conversations;
mod engine;
mod estimates;
mod eviction;
mod faults;
mod features;
mod figures;
mod fleet;
mod hybrid;
mod installation;
mod launch_modes;
mod model;
mod pools;
mod prefill;
mod quota;
mod relay;
mod report;
mod rolling;
mod rounds;
mod shape;
mod three_engines;
mod token_ids;

use self::engine::Engine;
use self::hybrid::Cache;
use self::installation::{Installation, Kind, Options};
use self::model::Model;
use self::report::Report;
use crate::kit::*;

#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Part {
    /// [`comparison`] of gateways with and without events, for requests with text.
    Shapes,
    /// [`eviction`]: predictions for the same requests if the caches are too small.
    Eviction,
    /// [`comparison`] for requests with images.
    Images,
    /// [`prefill`] and decode at separate engines.
    Prefill,
    /// [`three_engines`]: clients, token ids, two models and faults.
    Fleet,
    /// [`rolling`] restart under load.
    Rolling,
    /// [`hybrid`]: a model with sliding windows.
    Window,
    /// [`hybrid`]: a model with recurrent states.
    Recurrent,
    /// [`hybrid`]: engines that offload blocks to host memory.
    Host,
    /// [`calibrate`] an engine, and compare the simulator with it.
    Calibrate,
    /// [`admission`] of more agents than the cache holds.
    Admission,
    /// More LoRA [`adapters`] than fit into a batch.
    Adapters,
    /// The tokens that streams without usage are charged against a [`quota`].
    Quota,
    /// Requests whose size [`estimates`] are far too high.
    Estimates,
    /// [`launch_modes`]: several API servers, and no prefix caching.
    Modes,
    /// The dashboard's [`figures`] in a browser. Runs only if it is named.
    Figures,
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_and_real_engines_agree() {
    let selection = std::env::var("COVEY_ENGINE").expect("set by `make check-vllm`");
    let (engine, args) = selection.split_once(' ').unwrap_or((&selection, ""));
    let installation = Installation::of(engine);
    let parts = selected_parts(installation.kind, args);
    let mut report = Report::new();

    // These two parts share their engines, because a start takes a minute.
    if parts.contains(&Part::Shapes) || parts.contains(&Part::Eviction) {
        let model = Model::text(MODEL, 1);
        let engines = Engine::start_all(&installation, &[Options::new(&model); 2]).await;
        if parts.contains(&Part::Shapes) {
            comparison::check_text(&mut report, &engines, &model).await;
        }
        if parts.contains(&Part::Eviction) {
            eviction::check(&mut report, &engines, &model).await;
        }
    }
    if parts.contains(&Part::Images) {
        let model = Model::vision();
        let engines = Engine::start_all(&installation, &[Options::new(&model); 2]).await;
        comparison::check_images(&mut report, &engines, &model).await;
    }
    if parts.contains(&Part::Prefill) {
        prefill::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Fleet) {
        three_engines::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Rolling) {
        rolling::check(&mut report, &installation).await;
    }
    for (part, cache) in [
        (Part::Window, Cache::Window),
        (Part::Recurrent, Cache::Recurrent),
        (Part::Host, Cache::Host),
    ] {
        if parts.contains(&part) {
            hybrid::check(&mut report, &installation, cache).await;
        }
    }
    if parts.contains(&Part::Calibrate) {
        calibrate::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Admission) {
        admission::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Adapters) {
        adapters::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Quota) {
        quota::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Estimates) {
        estimates::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Modes) {
        launch_modes::check(&mut report, &installation).await;
    }
    if parts.contains(&Part::Figures) {
        figures::check(&mut report, &installation).await;
    }
    assert!(report.finish(), "a target is missed: see the table");
}

/// Returns the parts that `args` names, or all parts of the engine.
fn selected_parts(kind: Kind, args: &str) -> Vec<Part> {
    let mut all = vec![Part::Shapes, Part::Eviction, Part::Images];
    if kind == Kind::Vllm {
        all.extend([Part::Prefill, Part::Fleet, Part::Rolling, Part::Admission]);
        all.extend([Part::Window, Part::Recurrent, Part::Host, Part::Calibrate]);
        all.extend([Part::Adapters, Part::Quota, Part::Estimates, Part::Modes]);
    }
    if !args.trim().is_empty() {
        all.push(Part::Figures);
    }
    let names: Vec<String> = all.iter().map(Part::to_string).collect();
    let find = |name: &str| match names.iter().position(|known| known == name) {
        Some(at) => all[at],
        None => panic!("there is no part `{name}`: select from {names:?}"),
    };
    let selected: Vec<Part> = args.split_whitespace().map(find).collect();
    if selected.is_empty() { all } else { selected }
}
