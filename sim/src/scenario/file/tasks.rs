//! Builds a workload's [`TaskShape`] from its `rollouts`, `side_calls`, `sub_agents` and `images` keys.

use bytesize::ByteSize;

use super::distribution::parse_count;
use super::error::{KeyError, KeyResult, Under, in_range};
use super::keys::{ImageKeys, SideCallKeys, SubAgentKeys, WorkloadKeys};
use super::quantity::text_of;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::{Children, Distribution, Images, Shape, TaskShape};

/// The smallest image. A smaller size is most likely a number without its unit.
const IMAGE_BYTES_MIN: u64 = 1_000;

/// Validates the keys and fills in their defaults. `main` describes the workload's main conversations.
pub(super) fn task_shape(keys: &WorkloadKeys, main: &Shape) -> KeyResult<TaskShape> {
    let mut task = TaskShape {
        rollouts: in_range("rollouts", keys.rollouts.unwrap_or(1), 1, 256)?,
        ..TaskShape::default()
    };

    if let Some(table) = &keys.side_calls {
        task.side_calls = Some(side_calls(table, main).under("side_calls")?);
    }
    if let Some(table) = &keys.sub_agents {
        task.sub_agents = Some(sub_agents(table, main).under("sub_agents")?);
    }
    if let Some(table) = &keys.images {
        task.images = Some(images(table).under("images")?);
    }

    if task.images.is_some() && keys.token_ids == Some(true) {
        let problem = "images are sent in chat messages; remove `token_ids`";
        return Err(KeyError::new("images", problem));
    }
    if keys.trace.is_some() && !task.is_plain() {
        let problem = "`rollouts`, `side_calls`, `sub_agents` and `images` need generated sessions; remove them, or remove the trace";
        return Err(KeyError::new("trace", problem));
    }
    Ok(task)
}

fn side_calls(keys: &SideCallKeys, main: &Shape) -> KeyResult<Children> {
    require_followups(main)?;

    Ok(Children {
        probability: keys.probability.0,
        count: Distribution::constant(1),
        shape: Shape {
            first_message: parse_count("prompt_tokens", &keys.prompt_tokens, 1, TOKENS_MAX)?,
            output: parse_count("output_tokens", &keys.output_tokens, 1, TOKENS_MAX)?,
            ..Shape::SINGLE
        },
    })
}

fn sub_agents(keys: &SubAgentKeys, main: &Shape) -> KeyResult<Children> {
    require_followups(main)?;

    Ok(Children {
        probability: keys.probability.0,
        count: parse_count("count", &keys.count, 1, 64)?,
        shape: Shape {
            prefixes: 1,
            shared_prefix: parse_count("shared_tokens", &keys.shared_tokens, 0, TOKENS_MAX)?,
            first_message: parse_count("prompt_tokens", &keys.prompt_tokens, 1, TOKENS_MAX)?,
            turns: parse_count("turns", &keys.turns, 1, 1_000)?,
            ..*main
        },
    })
}

fn images(keys: &ImageKeys) -> KeyResult<Images> {
    let size = &keys.size;
    let Ok(ByteSize(bytes @ IMAGE_BYTES_MIN..=Images::BYTES_MAX)) = text_of(size).parse() else {
        let problem = format!("expected a size from \"1kB\" to \"16MB\", but found {size}");
        return Err(KeyError::new("size", problem));
    };

    Ok(Images {
        probability: keys.probability.0,
        count: parse_count("count", &keys.count, 1, Images::COUNT_MAX)?,
        bytes,
        tokens: parse_count("tokens", &keys.tokens, 1, 100_000)?,
    })
}

/// Rejects child conversations in a workload that would never start one.
fn require_followups(main: &Shape) -> KeyResult<()> {
    if main.turns.max < 2 {
        return Err(KeyError::here(
            "these requests are sent between turns, but each session has only one; raise the workload's `turns`",
        ));
    }
    Ok(())
}
