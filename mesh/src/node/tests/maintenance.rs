//! Only an operator returns a disabled worker to service (I25).

use covey_crdt::worker::{DISABLED, maintenance_id};

use super::*;

fn record_id() -> WorkerId {
    maintenance_id(worker().name()).expect("a name")
}

fn set_disabled(net: &mut Net, node: usize, is_disabled: bool) {
    let labels = Vec::from_iter(is_disabled.then(|| DISABLED.into()));
    net.input(
        node,
        Input::Local(Local::Labelled {
            worker: record_id(),
            labels,
        }),
    );
    net.run(100);
}

fn is_disabled(net: &Net, node: usize) -> bool {
    let record = net.nodes[node].replica().record(&record_id());
    record
        .and_then(|record| record.meta.as_ref())
        .is_some_and(|meta| !meta.labels.is_empty())
}

/// Hazard: a gateway of release 0.1.0 takes the record for an unlisted worker, and removes it from a crowded replica.
#[test]
fn removing_the_record_does_not_enable_the_worker() {
    let mut net = Net::mesh(&["a", "b"]);
    for is_wanted in [true, false, true] {
        set_disabled(&mut net, 0, is_wanted);
        net.input(
            1,
            Input::Local(Local::Removed {
                worker: record_id(),
            }),
        );
        net.run(2_000);
        assert!(net.is_equal(0, 1));
        assert_eq!(is_disabled(&net, 1), is_wanted);
    }
}

#[test]
fn of_a_saved_command_and_a_running_meshs_the_later_one_wins() {
    for (is_saved_later, is_saved_disabled) in
        [(true, true), (true, false), (false, true), (false, false)]
    {
        let mut net = Net::new(&["saved", "running"]);
        net.run(4_000);
        for node in if is_saved_later { [1, 0] } else { [0, 1] } {
            set_disabled(&mut net, node, (node == 0) == is_saved_disabled);
        }

        let file = net.save(0);
        let restarted = net.join("restarted");
        net.restore(restarted, &file);
        net.link(restarted, 1);
        net.run(3_000);
        assert_eq!(is_disabled(&net, 1), is_saved_later == is_saved_disabled);
    }
}
