//! The limits of an API key hold for all gateways together (I16).

use std::num::NonZeroU64;
use std::task::{Context, Poll, Waker};

use covey_prompt::Client;

use super::gateways::Gateways;
use super::*;

fn limits([requests_max, requests_per_minute, tokens_per_minute]: [u64; 3]) -> KeyLimits {
    let of = NonZeroU64::new;
    KeyLimits {
        requests_max: of(requests_max),
        requests_per_minute: of(requests_per_minute),
        tokens_per_minute: of(tokens_per_minute),
    }
}

fn enter(mesh: &Gateways, nth: usize, limits: KeyLimits) -> Option<Permit> {
    Permit::new(
        &mesh.all[nth % mesh.all.len()].router,
        Client::new(7),
        limits,
    )
    .ok()
}

/// Serves a request that is estimated at about 260 tokens, and has `tokens`.
fn serve(mesh: &Gateways, nth: usize, limits: KeyLimits, tokens: u64) -> Option<()> {
    let (permit, router) = (enter(mesh, nth, limits)?, &mesh.all[nth].router);
    let request = router.read(Some(Api::Completions), br#"{"prompt":"hello"}"#);
    permit.reserve(&request).ok()?;
    let mut dispatch = router.dispatch(request).with_permit(Some(permit.into()));
    let Poll::Ready(Ok(mut lease)) = dispatch.poll_lease(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("no worker")
    };
    let body = serde_json::json!({"choices": [{"text": "x"}], "usage": {"prompt_tokens": 10, "completion_tokens": tokens - 10}});
    lease.responded(200);
    lease.read(body.to_string().as_bytes(), true);
    lease.finish(End::Completed);
    Some(())
}

#[test]
fn small_limits_hold_exactly() {
    for (limits, passed) in [(limits([0, 10, 0]), 10), (limits([5, 0, 0]), 5)] {
        let mut mesh = Gateways::new(4);
        let send = |nth| {
            mesh.wait_ms(50);
            enter(&mesh, nth, limits)
        };
        assert_eq!((0..60).filter_map(send).collect::<Vec<_>>().len(), passed);
        mesh.wait_ms(70_000);
        mesh.wait_ms(10);
        assert!(!mesh.has_registers() && enter(&mesh, 0, limits).is_some());
    }
}

#[test]
fn a_key_that_offers_three_times_its_limit_gets_the_limit_wherever_it_arrives() {
    let cases = [
        (limits([0, 160, 0]), 20),
        (limits([0, 200, 3_200]), 20),
        (limits([0, 0, 320_000]), 2_000),
    ];
    for (gateways, used) in [(1, 1), (4, 1), (4, 4), (16, 16)] {
        for (limits, tokens) in cases {
            let mut mesh = Gateways::new(gateways);
            // The requests of each burst arrive before any register does.
            let mut burst = |_| {
                mesh.wait_ms(2_000);
                (0..16)
                    .filter_map(|nth| serve(&mesh, nth % used, limits, tokens))
                    .count()
            };
            let [_, second, third] = [(); 3].map(|()| (0..30).map(&mut burst).sum::<usize>());
            assert!(
                (second + third).abs_diff(320) <= 16,
                "{used} of {gateways}, {limits:?}: {second} and {third}"
            );
        }
    }
}

#[test]
fn a_rolling_restart_keeps_the_use_and_frees_the_requests_in_flight() {
    let (mut mesh, limits) = (Gateways::new(3), limits([8, 10, 0]));
    let _in_flight: Vec<_> = (0..8)
        .map(|_| enter(&mesh, 0, limits).expect("within the limits"))
        .collect();
    for _ in 0..3 {
        mesh.wait_ms(1_200);
        mesh.stop(0);
        mesh.start();
    }
    mesh.wait_ms(20);
    assert_eq!((0..9).filter_map(|_| enter(&mesh, 2, limits)).count(), 2);
}

#[test]
fn a_first_burst_at_all_gateways_is_repaid() {
    let (mut mesh, limits) = (Gateways::new(4), limits([0, 10, 0]));
    assert_eq!(
        (0..60).filter_map(|nth| enter(&mesh, nth, limits)).count(),
        40
    );
    mesh.wait_ms(185_000);
    assert!(enter(&mesh, 0, limits).is_none());
    mesh.wait_ms(2_000);
    assert!(enter(&mesh, 0, limits).is_some());
}
