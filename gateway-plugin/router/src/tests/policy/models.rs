//! Requests follow the models, adapters and context lengths that the workers report.

use std::collections::BTreeSet;

use super::engine::Dialect;
use super::{Call, Cluster, Engine, SECOND};

/// Sends 24 different chats, and returns the engines that served them.
fn engines_for(cluster: &mut Cluster, model: &str) -> Vec<usize> {
    let call = Call::new("chat").model(model).prompt_tokens(200);
    let engines: BTreeSet<_> = (0..24).map(|_| cluster.engine_for(&call)).collect();
    engines.into_iter().collect()
}

/// Returns a turn of a conversation. A longer turn starts with the shorter ones.
fn turn(conversation: usize, tokens: usize) -> Call {
    Call::new("turn").topic(conversation).prompt_tokens(tokens)
}

fn set_adapters(cluster: &mut Cluster, adapters: &[&'static str]) {
    for engine in &mut cluster.engines {
        engine.adapters = adapters.to_vec();
    }
    until_described(cluster);
}

/// Waits until the gateway has read the models of all workers again.
fn until_described(cluster: &mut Cluster) {
    let interval = cluster.router(0).config().probe_interval;
    cluster.run(2 * interval + SECOND);
}

#[track_caller]
fn assert_nothing_misrouted(cluster: &Cluster) {
    assert!(cluster.engines.iter().all(|engine| engine.misrouted == 0));
}

#[test]
fn requests_for_an_adapter_go_to_the_only_worker_that_has_it() {
    for (dialect, name) in [(Dialect::Vllm, "sql"), (Dialect::Sglang, "m:sql")] {
        let mut engines = Engine::fleet(4, |engine| engine.dialect = dialect);
        engines[2].adapters = vec!["sql"];
        let mut cluster = Cluster::new(1, engines);

        assert_eq!(engines_for(&mut cluster, name), [2], "{dialect:?}");
        assert_nothing_misrouted(&cluster);
    }
}

#[test]
fn an_adapter_that_is_loaded_at_run_time_keeps_its_conversations_until_it_is_unloaded() {
    let mut cluster = Cluster::new(1, Engine::serving(&["m"; 4]));
    let question = Call::new("question").model("sql");
    assert_eq!(cluster.ask(&question).status, 404);

    set_adapters(&mut cluster, &["sql"]);
    for conversation in 0..6 {
        let engines = [1_000, 1_100, 1_200, 1_300, 1_400, 1_500]
            .map(|tokens| cluster.engine_for(&turn(conversation, tokens).model("sql")));
        assert_eq!(engines, [engines[0]; 6]);
    }

    set_adapters(&mut cluster, &[]);
    assert_eq!(cluster.ask(&question).status, 404);
    assert_nothing_misrouted(&cluster);
}

#[test]
fn conversations_that_outgrow_the_context_of_their_worker_move() {
    let mut engines = Engine::serving(&["m"; 4]);
    engines[0].context_tokens = 2_048;
    engines[1].context_tokens = 2_048;
    let mut cluster = Cluster::new(1, engines);

    let mut moved = 0;
    for conversation in 0..24 {
        let engines = [1_000, 1_500, 2_050, 3_000]
            .map(|tokens| cluster.engine_for(&turn(conversation, tokens)));
        assert!(
            engines[0] == engines[1] && engines[2] == engines[3],
            "a needless move: {engines:?}"
        );
        moved += usize::from(engines[1] != engines[2]);
    }
    assert!(moved > 0, "no conversation started at a small worker");

    // The response needs room, too.
    cluster.send(
        12,
        &Call::new("essay")
            .prompt_tokens(200)
            .with("max_tokens", 2_000),
    );
    cluster.expect(12, "essay", 200);
    assert_nothing_misrouted(&cluster);
}

#[test]
fn a_failed_read_of_the_models_keeps_a_worker_in_its_pool() {
    let mut cluster = Cluster::new(1, Engine::serving(&["a", "b"]));
    cluster.engines[1].model_list_error = Some(500);
    until_described(&mut cluster);

    assert_eq!(engines_for(&mut cluster, "a"), [0]);
    assert_eq!(engines_for(&mut cluster, "b"), [1]);

    // A worker without known models would get the requests for `b` too, but also those for any unknown name.
    assert_eq!(cluster.ask(&Call::new("typo").model("c")).status, 404);
    assert_nothing_misrouted(&cluster);
}

#[test]
fn a_worker_that_stops_listing_its_models_keeps_its_requests_and_gets_none_of_another_pool() {
    let mut cluster = Cluster::new(1, Engine::serving(&["a", "b"]));
    cluster.engines[1].model_list_error = Some(404);
    until_described(&mut cluster);

    assert_eq!(engines_for(&mut cluster, "a"), [0]);
    assert_eq!(engines_for(&mut cluster, "b"), [1]);
    assert_nothing_misrouted(&cluster);
}
