//! Draws two zones, one of which is overloaded, hangs or answers errors. The healthy one must not suffer for it.

use std::fmt::Write as _;

use super::RandomScenario;
use super::template::SLO;
use crate::kernel::Random;
use crate::scenario::file::START_MS;

/// The session rate at which one worker just meets the SLO, per second.
const WORKER_SESSIONS_PER_S: f64 = 0.4;
const WARMUP_S: u64 = 60;
const MEASURED_S: u64 = 90;

/// Draws a scenario with the zones `healthy` and `troubled`.
pub(super) fn draw(seed: u64) -> RandomScenario {
    let random = &mut Random::new(seed, "troubled zone");
    let healthy_workers = random.between(1, 3);
    let troubled_workers = random.between(1, 4);
    let has_admission_control = random.chance(0.5);

    // The troubled zone's workers follow the healthy zone's. A healthy zone only uses them if it is nearly full.
    let workers = format!("worker = {healthy_workers}, count = {troubled_workers}, for_ms = 60000");
    let (trouble, fault) = match seed % 3 {
        0 => ("overloaded neighbour", None),
        1 => (
            "hanging neighbour",
            Some(format!("workers-paused = {{ {workers} }}")),
        ),
        _ => {
            let keys = format!("{workers}, nodes = 3, effect = {{ status = 500 }}");
            (
                "failing neighbour",
                Some(format!("worker-path = {{ {keys} }}")),
            )
        }
    };
    let (healthy_load, troubled_load) = match fault {
        None => (random.log_uniform(0.4, 0.8), random.log_uniform(1.5, 3.0)),
        Some(_) => (random.log_uniform(0.7, 1.0), random.log_uniform(0.1, 0.5)),
    };

    let mut toml = format!("seed = {seed}\nseeds = 1\n{SLO}\ngateways = 2\n");
    let _ = writeln!(toml, "workers = {}", healthy_workers + troubled_workers);
    let _ = writeln!(toml, "admission_control = {has_admission_control}");
    let _ = writeln!(toml, "warmup = \"{WARMUP_S}s\"");
    let _ = writeln!(toml, "duration = \"{}s\"", WARMUP_S + MEASURED_S);
    toml += "engine = { preset = \"qwen3-32b-2xh100\", block_tokens = 64 }\n";
    toml += "network.link = [{ delay = \"50ms\" }]\n";
    if let Some(fault) = fault {
        let at_ms = START_MS + 1_000 * WARMUP_S;
        let _ = writeln!(
            toml,
            "advanced.events = [{{ at_ms = {at_ms}, fault = {{ {fault} }} }}]"
        );
    }
    toml += &zone_toml("healthy", healthy_workers, healthy_load);
    toml += &zone_toml("troubled", troubled_workers, troubled_load);

    let mut features = vec![trouble];
    if has_admission_control {
        features.push("admission control");
    }
    RandomScenario {
        seed,
        load: Some(healthy_load),
        features,
        toml,
    }
}

/// Renders a zone with its workers and its coding agents.
fn zone_toml(name: &str, workers: u64, load: f64) -> String {
    let sessions_per_s = load * workers as f64 * WORKER_SESSIONS_PER_S;
    format!(
        "\n[[zone]]\nname = \"{name}\"\n\
         \n[[group]]\nname = \"{name}-gpus\"\nzone = \"{name}\"\nworkers = {workers}\n\
         \n[[workload]]\nname = \"{name}\"\nzone = \"{name}\"\nkind = \"coding-agents\"\n\
         sessions = \"{sessions_per_s:.3}/s\"\nsession_ids = false\n"
    )
}
