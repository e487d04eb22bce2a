//! One key runs all attacks at once while another one sends requests.
//!
//! `make test` checks that these succeed, and the memory. `make check-attacks` sets `COVEY_FULL` and an
//! optimized binary, and also checks their latency.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::*;

/// The default of `limits.body_memory`.
const BODY_MEMORY_KIB: u64 = 1 << 20;
const ADDED_LATENCY_MAX: Duration = Duration::from_millis(50);

/// One kind of request that the attacker repeats.
struct Attack {
    key: &'static str,
    path: &'static str,
    body: Vec<u8>,
    /// Bytes that it announces and never sends.
    missing: usize,
    /// Time for which it keeps the connection without reading.
    hold: Duration,
    connections: usize,
}

fn attacks() -> Vec<Attack> {
    let attack = |path, body: String, hold_ms, connections| Attack {
        key: A,
        path,
        body: body.into(),
        missing: 0,
        hold: Duration::from_millis(hold_ms),
        connections,
    };
    let user = |name: &str| chat_with(&format!(r#""priority":-1,"user":"{name}""#));
    let mut all = vec![
        attack(CHAT, user("large"), 20_000, 12),
        attack(CHAT, user("stream"), 20_000, 12),
        attack(CHAT, user("poison"), 50, 2),
        attack(CHAT, user("endless"), 5_000, 100),
        attack(
            CHAT,
            chat_body(&"a.".repeat(200_000), false).to_string(),
            20,
            1,
        ),
        attack("/v1/load_lora_adapter%0A", String::new(), 50, 1),
        attack("/v1/responses/resp_b/cancel", String::new(), 250, 4),
        Attack {
            missing: 1,
            ..attack(
                CHAT,
                chat_body(&"x".repeat(1 << 20), false).to_string(),
                20_000,
                16,
            )
        },
        // Together, these exceed the whole budget.
        Attack {
            missing: 1,
            ..attack("/v1/audio/transcriptions", "x".repeat(48 << 20), 5_000, 24)
        },
        Attack {
            missing: 1 << 30,
            ..attack(CHAT, String::new(), 1_000, 4)
        },
        Attack {
            key: "wrong",
            ..attack(CHAT, String::new(), 20_000, 100)
        },
    ];
    for bytes in [400_000, 4 << 20] {
        all.extend(
            expensive_bodies(bytes)
                .into_iter()
                .map(|(path, body)| attack(path, body, 500, 1)),
        );
    }
    all
}

async fn run_attacks(listen: String, admin: String, is_over: Arc<AtomicBool>) {
    let repeat = async |attack: &Attack| loop {
        let length = attack.body.len() + attack.missing;
        let _stream = send_raw(&listen, attack.key, attack.path, &attack.body, length).await;
        pace(attack.hold).await;
    };
    let silent = async |address: &String| loop {
        let _stream = TcpStream::connect(address).await;
        pace(Duration::from_secs(20)).await;
    };
    let attacks = attacks();
    let requests = join_all(
        attacks
            .iter()
            .flat_map(|attack| (0..attack.connections).map(|_| repeat(attack))),
    );
    let silent = join_all(
        [&listen, &admin]
            .into_iter()
            .flat_map(|address| (0..150).map(|_| silent(address))),
    );
    let over = async {
        while !is_over.load(Ordering::SeqCst) {
            pace(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        _ = futures_util::future::join(requests, silent) => {}
        () = over => {}
    }
}

async fn worker() -> FakeWorker {
    let (large, stream) = (large_response(false), large_response(true));
    FakeWorker::start(move |request| {
        // Parsing the large bodies would take the cores from the gateway.
        let user = (request.body.len() < 1_000).then(|| json_of(request)["user"].take());
        match user.as_ref().and_then(Value::as_str) {
            Some("large") => large.clone(),
            Some("stream") => stream.clone(),
            Some("poison") => vec![reply("500 Internal Server Error", "application/json", "{}")],
            Some("endless") => vec![Step::Await],
            _ => vec![chat_json("hi")],
        }
    })
    .await
}

/// Sends the victim's requests, and returns the 99th percentile of their durations.
async fn p99(
    gateway: &Tenants,
    workers: &[FakeWorker],
    requests: u32,
    duration: Duration,
) -> Duration {
    let (start, mut durations) = (Instant::now(), Vec::new());
    for nth in 0..requests {
        pace_until(start + duration * nth / requests).await;
        let (request, sent) = (
            gateway.chat(B, &format!("request {nth} of b ").repeat(300)),
            Instant::now(),
        );
        assert_eq!(status_of(request).await, 200, "request {nth}");
        durations.push(sent.elapsed());
        for worker in workers {
            worker.state().requests.clear();
        }
    }
    durations.sort();
    durations[durations.len() * 99 / 100]
}

#[tokio::test(flavor = "multi_thread")]
async fn another_key_is_served_while_one_runs_all_attacks() {
    let (workers, dir) = ([worker().await, worker().await], model_dir("chatml"));
    let tokenizer = format!("--tokenizer={}", dir.path().display());
    let extra = [
        &*tokenizer,
        "tokens.block_tokens = 16",
        "limits.connections = 400",
        "limits.requests = 400",
    ];
    let gateway = Tenants::start(&[&workers[0], &workers[1]], &extra).await;
    let before = p99(&gateway, &workers, 20, Duration::ZERO).await;
    let idle_kib = gateway.process.memory_kib("VmRSS");
    let (listen, admin, is_over) = (
        gateway.process.listen.clone(),
        gateway.process.admin.clone(),
        Arc::default(),
    );
    let attacker = run_attacks(listen, admin, Arc::clone(&is_over));
    // On its own thread, so that it does not delay the victim in this process.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let attacker = std::thread::spawn(move || runtime.expect("a runtime").block_on(attacker));
    let (requests, seconds) = if is_full() { (1_000, 120) } else { (50, 3) };
    let during = p99(&gateway, &workers, requests, Duration::from_secs(seconds)).await;
    let peak_kib = gateway.process.memory_kib("VmHWM");
    is_over.store(true, Ordering::SeqCst);
    attacker.join().expect("no panic");
    let bound_kib = idle_kib + BODY_MEMORY_KIB * 5 / 4;
    let report = format!(
        "{} requests of the other key succeeded. Their p99 was {during:.1?}, and {before:.1?} without attacks.\n\
         Resident memory: {} MiB when idle, {} MiB at the peak, {} MiB allowed.\n",
        requests,
        idle_kib >> 10,
        peak_kib >> 10,
        bound_kib >> 10
    );
    assert!(peak_kib < bound_kib, "{report}");
    if is_full() {
        eprint!("{report}");
        assert!(during <= before + ADDED_LATENCY_MAX);
    }
}
