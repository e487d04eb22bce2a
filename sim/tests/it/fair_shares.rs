//! Keys share an overloaded pool by their work, wherever their requests arrive (I16).

use crate::routing::results;

const FLEET: &str = r#"
gateways = 3
workers = 4
compare = ["covey"]
warmup = "60s"
duration = "160s"
engine = { cache_tokens = 20_000, prefill_tokens_per_s = 2_000, chunk_tokens = 800 }
"#;

fn single(key: &str, tokens: u32, keys: &str) -> String {
    format!(
        "[[workload]]\nname = '{key}'\ntenant = '{key}'\nkind = 'uniform'\nprompt_tokens = {tokens}\noutput_tokens = '{}..{}'\n{keys}",
        tokens / 8,
        tokens * 3 / 8
    )
}

#[test]
fn keys_get_work_in_the_ratio_of_their_weights() {
    for weight in [1.0, 3.0] {
        let at_one = single(
            "b",
            800,
            &format!("clients = 120\ngateways = 1\nweight = {weight}"),
        );
        let [mesh] = results(&[FLEET, &single("a", 400, "clients = 300"), &at_one]);
        let [a, b] = [0, 1].map(|nth| mesh.workloads[nth].whole.throughput_per_s.unwrap());
        assert!(
            (0.9..1.1).contains(&(2.0 * b / weight / a)),
            "{weight}: {a} and {b}"
        );
    }
}

#[test]
fn a_light_key_keeps_its_goodput_and_the_pool_its_throughput_while_another_floods() {
    let [flood, light] = [
        single("a", 400, "clients = 400"),
        single("b", 400, "sessions = '1/s'"),
    ];
    let [with] = results(&[FLEET, &flood, &light]);
    let [one_key] = results(&[
        FLEET,
        &flood,
        &light.replace("tenant = 'b'", "tenant = 'a'"),
    ]);
    let goodput = [&with, &one_key].map(|it| it.workloads[1].whole.goodput_ratio.unwrap());
    let throughput = [&with, &one_key].map(|it| it.whole.throughput_per_s.unwrap());
    assert!(
        goodput[0] >= 0.9 && goodput[1] < 0.1 && throughput[0] >= 0.9 * throughput[1],
        "{goodput:?}, {throughput:?}"
    );
}

#[test]
fn endless_conversations_give_room_to_a_key_with_less_work() {
    let agents = |key, keys| {
        format!(
            "[[workload]]\nname = '{key}'\ntenant = '{key}'\nclients = 12\nshared_tokens = 0\nprompt_tokens = 2000\nfollowup_tokens = 1\noutput_tokens = 2\nturns = 1000\npause = '1s'\n{keys}"
        )
    };
    let fleet = "gateways = 2\nworkers = 2\ncompare = ['covey']\nwarmup = '70s'\nduration = '130s'\nengine = { cache_tokens = 14_000, prefill_tokens_per_s = 5_000 }";
    let [mesh] = results(&[
        fleet,
        &agents("a", ""),
        &agents(
            "b",
            "load = [{ at = '20s', factor = 0 }, { at = '21s', factor = 1 }]",
        ),
    ]);
    assert!(
        mesh.workloads[1].whole.throughput_per_s > Some(1.5),
        "{:?}",
        mesh.workloads
    );
}
