//! The limits of an API key hold for all gateways together (I16).

use std::num::NonZeroU64;
use std::task::{Context, Poll, Waker};

use covey_prompt::Tenant;

use super::gateways::Gateways;
use super::*;

fn limits([requests_max, requests_per_minute, tokens_per_minute]: [u64; 3]) -> RateLimits {
    let of = NonZeroU64::new;
    RateLimits {
        requests_max: of(requests_max),
        requests_per_minute: of(requests_per_minute),
        tokens_per_minute: of(tokens_per_minute),
    }
}

fn enter(mesh: &Gateways, nth: usize, limits: RateLimits) -> Option<Permit> {
    mesh.all[nth % mesh.all.len()]
        .router
        .rate_limiter()
        .permit(Tenant::new(7), limits)
        .ok()
}

/// Serves a request that is estimated at about 260 tokens, and has `tokens`.
fn serve(mesh: &Gateways, nth: usize, limits: RateLimits, tokens: u64) -> Option<()> {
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

/// Returns the tokens that each gateway counts as taken out of the bucket.
fn used_tokens(mesh: &Gateways) -> Vec<u64> {
    mesh.all
        .iter()
        .map(|gateway| {
            let router = &gateway.router;
            router
                .rate_limiter()
                .accounts
                .inspect(7, router.clock().now(), |account| {
                    account.level().tokens.round() as u64
                })
        })
        .collect()
}

#[test]
fn a_debt_is_repaid_at_the_raised_limit_from_the_moment_of_the_change() {
    let mut mesh = Gateways::new(3);
    serve(&mesh, 0, limits([0, 0, 600]), 30_000).expect("the bucket is full");
    mesh.wait_ms(10);

    // The third gateway never sees the key.
    for gateway in &mesh.all[..2] {
        gateway
            .router
            .rate_limiter()
            .apply(Tenant::new(7), limits([0, 0, 6_000]));
    }
    mesh.wait_ms(99_990);
    mesh.start();
    mesh.wait_ms(10);

    for used in used_tokens(&mesh) {
        assert!(used.abs_diff(20_000) <= 2, "{used}");
    }
}

#[test]
fn gateways_agree_on_the_usage_while_only_one_has_the_raised_limit() {
    let mut mesh = Gateways::new(2);

    for _ in 0..120 {
        serve(&mesh, 0, limits([0, 0, 600_000]), 10_000).expect("within the new limit");
        mesh.wait_ms(500);
        serve(&mesh, 1, limits([0, 0, 600]), 20).expect("the higher limit applies");
        mesh.wait_ms(500);
    }

    let used = used_tokens(&mesh);
    assert!(used[0].abs_diff(used[1]) <= 200, "{used:?}");
}

#[test]
fn lowering_a_limit_neither_creates_nor_prolongs_a_debt() {
    for (tokens, expected) in [(300, 290), (50_000, 600), (120_000, 1_200)] {
        let mut mesh = Gateways::new(2);
        serve(&mesh, 0, limits([0, 0, 60_000]), tokens).expect("the bucket is full");
        mesh.wait_ms(10);

        for gateway in &mesh.all {
            gateway
                .router
                .rate_limiter()
                .apply(Tenant::new(7), limits([0, 0, 600]));
        }
        mesh.wait_ms(10);

        for used in used_tokens(&mesh) {
            assert!(
                used.abs_diff(expected) <= 20,
                "{used} instead of {expected}"
            );
        }
    }
}

#[test]
fn a_limit_that_only_an_idle_gateway_had_leaves_no_difference() {
    let mut mesh = Gateways::new(2);
    serve(&mesh, 0, limits([0, 0, 600]), 30_000).expect("the bucket is full");

    for limit in [600, 6_000, 600] {
        mesh.all[1]
            .router
            .rate_limiter()
            .apply(Tenant::new(7), limits([0, 0, limit]));
        mesh.wait_ms(4_000);
    }

    let used = used_tokens(&mesh);
    assert!(used[0].abs_diff(used[1]) <= 2, "{used:?}");
}

const TOKEN_EVENT: &str = "data: {\"choices\":[{\"delta\":{\"content\":\" a\"}}]}\n\n";
const ERROR_EVENT: &str = "data: {\"error\":{\"message\":\"out of memory\"}}\n\n";

/// Starts a request at the first gateway, with a quota of 600 tokens per minute.
fn start_stream(mesh: &Gateways, api: Option<Api>, mut body: serde_json::Value) -> Lease {
    body["stream"] = true.into();
    let permit = enter(mesh, 0, limits([0, 0, 600])).expect("the bucket is full");
    let router = &mesh.all[0].router;
    let request = router.read(api, body.to_string().as_bytes());

    let mut dispatch = router.dispatch(request).with_permit(Some(permit.into()));
    let Poll::Ready(Ok(mut lease)) = dispatch.poll_lease(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("no worker")
    };
    lease.responded(200);
    lease
}

fn greeting() -> serde_json::Value {
    serde_json::json!({"messages": [{"role": "user", "content": "Hi"}]})
}

#[track_caller]
fn assert_used(mesh: &mut Gateways, expected: u64) {
    mesh.wait_ms(10);

    for used in used_tokens(mesh) {
        assert!(
            used.abs_diff(expected) <= 32,
            "{used} instead of {expected}"
        );
    }
}

#[test]
fn a_running_stream_is_charged_at_every_gateway() {
    let mut mesh = Gateways::new(2);
    let mut lease = start_stream(&mesh, Some(Api::Chat), greeting());

    for _ in 0..1_000 {
        lease.read(TOKEN_EVENT.as_bytes(), false);
    }

    assert_used(&mut mesh, 1_000);
}

#[test]
fn a_pause_is_charged_only_if_the_client_hides_the_reasoning() {
    for api in [Some(Api::Chat), None] {
        for (includes_reasoning, expected) in [(true, 0), (false, 1_000)] {
            let mut mesh = Gateways::new(1);
            let mut body = greeting();
            body["include_reasoning"] = includes_reasoning.into();
            // Engines ignore this limit in a chat, so it must not cap the charge.
            body["max_output_tokens"] = 1.into();
            let mut lease = start_stream(&mesh, api, body);

            lease.read(TOKEN_EVENT.as_bytes(), false);
            mesh.wait_ms(50_000);
            lease.read(TOKEN_EVENT.as_bytes(), false);
            lease.finish(End::Completed);

            assert_used(&mut mesh, expected);
        }
    }
}

#[test]
fn a_failed_stream_costs_the_output_that_it_delivered() {
    for api in [Some(Api::Chat), None] {
        for tokens in [0, 500] {
            let mut mesh = Gateways::new(1);
            let mut lease = start_stream(&mesh, api, greeting());

            lease.read((TOKEN_EVENT.repeat(tokens) + ERROR_EVENT).as_bytes(), true);
            lease.finish(End::Completed);

            assert_used(&mut mesh, tokens as u64);
        }
    }
}

#[test]
fn a_prompt_cannot_hide_behind_a_short_one() {
    let text = " the".repeat(3_000);
    let decoy_part = serde_json::json!({"type": "refusal", "text": "a", "refusal": text});
    let chat = serde_json::json!({"messages": [{"role": "user", "content": [decoy_part]}], "n": 2});
    let batch = serde_json::json!({"prompt": ["a", text]});
    let first_report =
        serde_json::json!({"choices": [{"index": 0, "text": "a"}], "usage": {"prompt_tokens": 1}});

    for (api, body, expected) in [(Api::Chat, chat, 1_000), (Api::Completions, batch, 3_000)] {
        let mut mesh = Gateways::new(1);
        let mut lease = start_stream(&mesh, Some(api), body);

        lease.read(format!("data: {first_report}\n\n").as_bytes(), false);
        drop(lease);

        assert_used(&mut mesh, expected);
    }
}

#[test]
fn a_failed_kv_transfer_uses_no_token_quota() {
    let mesh = Gateways::new(1);
    let router = &mesh.all[0].router;

    // The quota covers about four of these requests.
    for _ in 0..20 {
        let permit = enter(&mesh, 0, limits([0, 0, 1_000])).expect("the quota should be unused");
        let request = router.read(Some(Api::Completions), br#"{"prompt":"hello"}"#);
        permit
            .reserve(&request)
            .expect("the quota should be unused");

        let mut dispatch = router.dispatch(request).with_permit(Some(permit.into()));
        let Poll::Ready(Ok(lease)) = dispatch.poll_lease(&mut Context::from_waker(Waker::noop()))
        else {
            panic!("no worker")
        };
        lease.finish(End::Failed(Failure::Transfer {
            is_prefill_at_fault: true,
            may_have_started: false,
        }));
    }
}

#[test]
fn a_flooding_named_tenant_gets_the_rest_of_its_keys_rate_limit() {
    let mut mesh = Gateways::new(4);
    let mut flood_passed = 0;

    for step in 0..1_800 {
        mesh.wait_ms(100);
        let router = &mesh.all[step % 4].router;
        let enter = |name| {
            router
                .rate_limiter()
                .permit(Tenant::new(7).named(name), limits([0, 120, 0]))
        };

        let has_passed = enter("flood").is_ok();
        flood_passed += usize::from(has_passed && step >= 1_200);
        if step % 25 == 0 {
            assert!(enter("light").is_ok(), "step {step}");
        }
    }
    assert!(
        (92..=100).contains(&flood_passed),
        "{flood_passed} in the last minute"
    );
}

#[test]
fn named_tenants_divide_their_keys_concurrency_limit() {
    let mut mesh = Gateways::new(2);
    let mut permits = Vec::new();

    for (name, total) in [("a", 4), ("b", 6), ("c", 7), ("d", 8), ("e", 8)] {
        for attempt in 0..10 {
            mesh.wait_ms(50);
            let router = &mesh.all[attempt % 2].router;
            permits.extend(
                router
                    .rate_limiter()
                    .permit(Tenant::new(7).named(name), limits([8, 0, 0])),
            );
        }
        assert_eq!(permits.len(), total, "after {name}");
    }
}
