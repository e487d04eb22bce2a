//! The cached tokens that a gateway knows of only through other gateways.

use covey_mesh::feed::Role as FeedRole;
use covey_mesh::output::FeedCommand;

use super::*;
use crate::router::own_placements::through_mesh_tokens;

fn one_of_two() -> Rig {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.router.link().view().set_gateways(2);
    rig
}

/// Returns the predicted tokens of a prompt, and the part that is known through the mesh.
fn tokens(rig: &Rig, text: &[u8]) -> (u64, u64) {
    let decision = rig.decide(&hashed(&key(text)));
    (decision.prediction.tokens, decision.through_mesh_tokens)
}

#[test]
fn only_blocks_that_this_gateway_has_not_placed_count() {
    let mut rig = one_of_two();
    let text = [prompt(1), prompt(2)].concat();
    // This placement has no lease, like that of another gateway.
    let (link, chain) = (rig.router.link(), Arc::clone(key(&text).chain()));
    link.place(
        &id("a"),
        &link.incarnation(&id("a")),
        &keyspace(16),
        chain,
        200,
    );
    rig.pump();
    assert_eq!(tokens(&rig, &text), (799, 799));
    rig.serve(&prompt(1));
    assert_eq!(tokens(&rig, &text), (799, 399));
    rig.serve(&text);
    assert_eq!(tokens(&rig, &text), (799, 0));
}

#[test]
fn only_pending_prompts_of_other_gateways_count() {
    let mut rig = one_of_two();
    let _own = rig.route(&key(&prompt(1)));
    assert_eq!(tokens(&rig, &prompt(1)), (399, 0));
    let last = key(&prompt(2)).chain()[99];
    let hashes = [last].into_iter().collect();
    rig.host.on(Output::Pending {
        replica_id: ReplicaId(2),
        worker: id("a"),
        hashes,
    });
    rig.pump();
    assert_eq!(tokens(&rig, &prompt(2)), (399, 399));
}

#[test]
fn only_events_that_other_gateways_read_count_and_a_single_gateway_has_none() {
    let (rig, key) = (one_of_two(), key(&prompt(1)));
    let mut cached = Prediction {
        claimed_tokens: 300,
        tokens: 300,
        ..Prediction::default()
    };
    cached.stored.tokens = 300;
    let through_mesh = |role| {
        let (router, worker) = (&rig.router, worker(&rig.router, "a"));
        rig.host.command(FeedCommand::Role {
            worker: id("a"),
            role,
        });
        through_mesh_tokens(
            &router.link.own,
            router.link.view(),
            &router.pending.lock(),
            key.chain(),
            key.length(),
            &worker,
            &cached,
        )
    };
    assert_eq!(through_mesh(FeedRole::Standby), 0);
    assert_eq!(through_mesh(FeedRole::Off), 300);
    rig.router.link().view().set_gateways(1);
    assert_eq!(through_mesh(FeedRole::Off), 0);
}
