//! Hazards of generated workloads: results that depend on more than the seed, wrong sizes.

use super::*;
use covey_engine::tokens_in;

fn workload(seed: u64, sessions: usize) -> Workload {
    let shape = Kind::CodingAgents.shape().with_think_s(0.8);
    Workload::new(&shape, sessions, seed)
}

/// Returns the number of tokens of a prompt without the chat template.
fn prompt_tokens(session: &Session, turn: usize) -> f64 {
    f64::from(
        session
            .messages(turn)
            .iter()
            .map(|message| tokens_in(message.content.len()))
            .sum::<u32>(),
    )
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let values: Vec<_> = values.collect();
    values.iter().sum::<f64>() / values.len() as f64
}

#[test]
fn equal_seeds_give_equal_workloads() {
    assert_eq!(workload(7, 5), workload(7, 5));
    assert_ne!(workload(7, 5), workload(8, 5));
}

#[test]
fn additional_sessions_do_not_change_the_first_ones() {
    assert_eq!(workload(7, 9).sessions[..4], workload(7, 4).sessions[..]);
}

#[test]
fn agent_sessions_have_the_documented_sizes() {
    let workload = workload(1, 400);
    let turns = mean(
        workload
            .sessions
            .iter()
            .map(|session| session.turns.len() as f64),
    );
    assert!((7.5..8.5).contains(&turns), "mean turns {turns}");
    let first = mean(
        workload
            .sessions
            .iter()
            .map(|session| prompt_tokens(session, 0)),
    );
    assert!((7_700.0..8_300.0).contains(&first), "first prompt {first}");
    let growth = mean(
        workload
            .sessions
            .iter()
            .map(|session| prompt_tokens(session, 1) - prompt_tokens(session, 0)),
    );
    assert!((600.0..800.0).contains(&growth), "growth a turn {growth}");
    let think = mean(
        workload
            .sessions
            .iter()
            .flat_map(|session| &session.turns)
            .map(|turn| turn.think_time.as_secs_f64()),
    );
    assert!((0.7..0.85).contains(&think), "think time {think}");
    let system = tokens_in(SYSTEM_PROMPT.len());
    assert!((450..=560).contains(&system), "system prompt {system}");
}

#[test]
fn sessions_share_only_the_system_prompt() {
    let workload = workload(3, 2);
    let [one, other] = [0, 1].map(|index| workload.sessions[index].messages(0));
    assert_eq!(one[0], other[0]);
    let shared = one[1]
        .content
        .bytes()
        .zip(other[1].content.bytes())
        .take_while(|(a, b)| a == b)
        .count();
    assert!(
        shared < 64,
        "the first {shared} bytes of the messages are equal"
    );
}

#[test]
fn chats_are_short_and_have_one_of_eight_system_prompts() {
    let chats = Workload::new(&Kind::ShortChat.shape(), 400, 1);
    let turns = mean(
        chats
            .sessions
            .iter()
            .map(|session| session.turns.len() as f64),
    );
    assert!((3.0..4.5).contains(&turns), "mean turns {turns}");
    let first = mean(
        chats
            .sessions
            .iter()
            .map(|session| prompt_tokens(session, 0)),
    );
    assert!((750.0..900.0).contains(&first), "first prompt {first}");
    let system = |session: &Session| session.messages(0)[0].content.clone();
    let prompts: std::collections::BTreeSet<_> = chats.sessions.iter().map(system).collect();
    assert_eq!(prompts.len(), 8);
    assert!(
        prompts
            .iter()
            .all(|system| (250..=257).contains(&tokens_in(system.len())))
    );
}

#[test]
fn a_prompt_starts_with_the_previous_one_and_its_response() {
    let session = &workload(3, 1).sessions[0];
    let (before, after) = (session.messages(1), session.messages(2));
    assert_eq!(after[..before.len()], before[..]);
    assert_eq!(after[before.len()].content, session.turns[1].response);
}

#[test]
fn the_quoted_text_is_varied() {
    assert!(corpus::FILES.len() >= 12);
    let shown: usize = workload(1, 50)
        .sessions
        .iter()
        .map(|session| session.messages(0)[1].content.len())
        .sum();
    assert!(shown > 200_000, "{shown} bytes of first messages");
}

/// Every published benchmark result depends on this text. If you change it, measure them all again.
#[test]
fn the_corpus_is_frozen() {
    let mut text = SYSTEM_PROMPT.to_owned();
    for file in corpus::FILES.iter() {
        text += &file.path;
        text += &file.text;
    }

    assert_eq!(
        xxhash_rust::xxh3::xxh3_64(text.as_bytes()),
        0x9510_2901_5f4e_d0a2
    );
}
