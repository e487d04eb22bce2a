//! The conversations of the demo are those that the simulator generates.

use covey_simulator::workload::{Arrivals, Kind, SessionStream, Sessions, Traffic, Workload};
use covey_testbed::client::{Chat, RequestFormat};
use covey_worker::http::chat_job;

#[test]
fn texts_have_the_lengths_of_the_simulated_requests() {
    let arrivals = Arrivals::Clients {
        clients: 8,
        total: Some(6),
    };
    let traffic = Traffic::new(
        Sessions::Generated(Kind::CodingAgents.shape().into()),
        arrivals,
    );
    let started = SessionStream::new(traffic, 0, 5, 64).advance(60_000_000, 1.0);
    assert!(
        !started.iter().rev().is_sorted_by_key(|it| it.turns.len()),
        "the longest sessions do not start first"
    );
    let requests: Vec<_> = started.into_iter().flat_map(|it| it.turns).collect();
    let sessions = Workload::new(&Kind::CodingAgents.shape(), 6, 5).sessions;
    let turns = (sessions.iter()).flat_map(|one| (0..one.turns.len()).map(move |nth| (one, nth)));
    assert_eq!(turns.clone().count(), requests.len());
    for ((session, nth), request) in turns.zip(&requests) {
        let chat = Chat {
            model: "m",
            messages: &session.messages(nth),
            expected_response: &session.turns[nth].response,
        };
        let body = chat
            .body(RequestFormat::Streamed)
            .expect("a body")
            .to_string();
        let job = chat_job(body.as_bytes()).expect("a valid request");
        assert!(job.prompt_tokens().abs_diff(request.prompt_tokens) <= 4);
        assert_eq!(job.output_tokens(), request.output_tokens);
    }
}
