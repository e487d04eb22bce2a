//! The conversations of the demo are those that the simulator generates.

use covey_engine::http::chat_job;
use covey_lab::live::client::{Chat, Form};
use covey_sim::workload::{Kind, Workload, generate};

#[test]
fn texts_have_the_lengths_of_the_simulated_requests() {
    let requests = generate::closed_loop(Kind::CodingAgents, 3, 2, 60_000, 5).list;
    let sessions = Workload::longest_first(&Kind::CodingAgents.shape(), 3, 5).sessions;
    let turns = (sessions.iter()).flat_map(|one| (0..one.turns.len()).map(move |nth| (one, nth)));
    assert_eq!(turns.clone().count(), requests.len());
    for ((session, nth), request) in turns.zip(&requests) {
        let chat = Chat {
            model: "m",
            messages: &session.messages(nth),
            answer: &session.turns[nth].answer,
        };
        let body = chat.body(Form::Streamed).expect("a body").to_string();
        let job = chat_job(body.as_bytes()).expect("a valid request");
        assert!(job.prompt_tokens().abs_diff(request.prompt_tokens) <= 4);
        assert_eq!(job.output_tokens(), request.output_tokens);
    }
}
