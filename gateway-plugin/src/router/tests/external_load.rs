//! Requests that workers report and no gateway accounts for.

use std::sync::atomic::Ordering;

use super::*;

#[test]
fn additional_requests_of_workers_count_until_the_report_expires() {
    let (plugin, now_us) = on_a_clock();
    let mut feed = plugin.feed(ReplicaId(1));
    ["a", "b"]
        .iter()
        .for_each(|name| plugin.worker_seen(&id(name)));
    let (a, b) = (id("a"), id("b"));
    let first = plugin
        .route(&long_prompt(1), &Hints::default())
        .expect("both are usable");
    let (busy, other) = if first.worker == a { (a, b) } else { (b, a) };
    assert_eq!(plugin.accounted_requests(&busy), 1);

    plugin.worker_total_reported(&busy, 1, 1);
    assert_eq!(
        plugin.external_load(&busy),
        Load::default(),
        "the request of this gateway"
    );
    plugin.worker_total_reported(&busy, 4, 0);
    assert_eq!(
        plugin.external_load(&busy),
        Load {
            requests: 3,
            queued_tokens: 6_000
        },
        "as large as those of this gateway"
    );
    plugin.worker_total_reported(&busy, 4, 3);
    assert_eq!(
        plugin.external_load(&busy).requests,
        1,
        "gateways had more requests before the probe"
    );
    feed.load(
        ReplicaId(9),
        &busy,
        Some(Load {
            requests: 3,
            queued_tokens: 10,
        }),
    );
    assert_eq!(feed.publish(), None);
    plugin.worker_total_reported(&busy, 4, 0);
    assert_eq!(
        plugin.external_load(&busy),
        Load::default(),
        "the requests of another gateway"
    );

    plugin.worker_total_reported(&other, 8, 0);
    let whole = plugin
        .route(&long_prompt(9), &Hints::default())
        .expect("both are usable");
    assert_eq!(
        whole.worker, other,
        "ignored while all gateways are connected"
    );
    drop(whole);
    plugin.set_unreachable_share(0.5);
    let next = plugin
        .route(&long_prompt(2), &Hints::default())
        .expect("both are usable");
    assert_eq!(
        (&next.worker, next.runners_up[0].queued_tokens),
        (&busy, 16_000)
    );
    now_us.store(20_000_000, Ordering::Relaxed);
    let later = plugin
        .route(&long_prompt(3), &Hints::default())
        .expect("both are usable");
    assert_eq!(
        (&later.worker, later.queued_tokens),
        (&other, 0),
        "the report has expired"
    );
}
