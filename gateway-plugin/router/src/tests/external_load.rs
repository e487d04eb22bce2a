//! Requests that workers report and no gateway accounts for.

use std::sync::atomic::Ordering;

use super::*;

#[test]
fn additional_requests_of_workers_count_until_the_report_expires() {
    let (router, now_us) = on_a_clock(config(&["a", "b"]));
    let mut host = synced_host(&router);
    let (a, b) = (worker(&router, "a"), worker(&router, "b"));
    let first = route(&router, &long_prompt(1));
    let (busy, other) = if first.worker().no() == a.no() {
        (a, b)
    } else {
        (b, a)
    };
    assert_eq!(router.link().mesh_load(&busy).requests, 1);

    router.probes().record_total(&busy, 1, 1);
    assert_eq!(
        router.external_load(&busy),
        Load::default(),
        "the request of this gateway"
    );
    router.probes().record_total(&busy, 4, 0);
    assert_eq!(
        router.external_load(&busy),
        Load {
            requests: 3,
            queued_tokens: 6_000,
            ..Load::default()
        },
        "as large as those of this gateway"
    );
    router.probes().record_total(&busy, 4, 3);
    assert_eq!(
        router.external_load(&busy).requests,
        1,
        "gateways had more requests before the probe"
    );
    host.load(
        ReplicaId(9),
        busy.id(),
        Some(Load {
            requests: 3,
            queued_tokens: 10,
            ..Load::default()
        }),
    );
    assert_eq!(host.publish(), None);
    router.probes().record_total(&busy, 4, 0);
    assert_eq!(
        router.external_load(&busy),
        Load::default(),
        "the requests of another gateway"
    );

    router.probes().record_total(&other, 8, 0);
    let next = route(&router, &long_prompt(2));
    assert_eq!(
        (
            next.worker().id(),
            next.decision().runners_up[0].queued_tokens
        ),
        (busy.id(), 16_000)
    );
    now_us.store(20_000_000, Ordering::Relaxed);
    let later = route(&router, &long_prompt(3));
    assert_eq!(
        (later.worker().id(), later.decision().chosen.queued_tokens),
        (other.id(), 0),
        "the report has expired"
    );
}
