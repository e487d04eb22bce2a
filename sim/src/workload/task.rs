//! Generates tasks that are more than one text conversation: side calls, sub-agents, rollout groups and images.
//!
//! A *task* is a main conversation, together with the *child conversations* that its turns wait for. A side call is a
//! child with one request, and a sub-agent is a child with several. A session consists of one task, or of a group of
//! *rollouts*: tasks that start at the same time with the same prompt, as in reinforcement learning.
//!
//! These additions have their own random stream, so enabling one does not change the main conversations.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::chat::{ChatTurn, Image};
use super::generate::{BLOCK_TOKENS, SessionSpec};
use super::{ClientRequest, Distribution, RequestRole, Shape};
use crate::kernel::Random;

/// Children and additional rollouts are numbered from here, above all main conversations.
const FIRST_CONVERSATION: u64 = 1 << 40;
/// The number of the sub-agents' system prompt, above all prefixes of main conversations.
const SUB_AGENT_PREFIX: u64 = 1 << 33;
/// A conversation ends before its images exceed this size, because the simulator builds each request body in memory.
const CONVERSATION_IMAGE_BYTES_MAX: u64 = 256_000_000;

const _: () = assert!(Images::COUNT_MAX * Images::BYTES_MAX <= CONVERSATION_IMAGE_BYTES_MAX);

/// What a generated session contains besides one text conversation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TaskShape {
    /// Number of tasks per session, at least 1.
    #[serde(rename = "rollouts")]
    pub rollouts: u64,
    /// Single requests between turns.
    #[serde(rename = "side_calls")]
    pub side_calls: Option<Children>,
    /// Conversations between turns.
    #[serde(rename = "sub_agents")]
    pub sub_agents: Option<Children>,
    /// Images in the main conversation's messages.
    #[serde(rename = "images")]
    pub images: Option<Images>,
}

impl TaskShape {
    /// Returns whether each session is a single text conversation.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for TaskShape {
    fn default() -> Self {
        Self {
            rollouts: 1,
            side_calls: None,
            sub_agents: None,
            images: None,
        }
    }
}

/// Child conversations that run concurrently before a follow-up turn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Children {
    /// The fraction of follow-up turns that have children.
    #[serde(rename = "probability")]
    pub probability: f64,
    /// Number of children before such a turn.
    #[serde(rename = "count")]
    pub count: Distribution,
    /// The lengths and pauses of each child.
    #[serde(rename = "shape")]
    pub shape: Shape,
}

/// Images that are attached to messages, and sent again with every later turn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Images {
    /// The fraction of messages that have images.
    #[serde(rename = "probability")]
    pub probability: f64,
    /// Number of images in such a message.
    #[serde(rename = "count")]
    pub count: Distribution,
    /// An image's Base64 size in the request body.
    #[serde(rename = "bytes")]
    pub bytes: u64,
    /// An image's length in the engine.
    #[serde(rename = "tokens")]
    pub tokens: Distribution,
}

impl Images {
    /// Maximum number of images per message.
    pub const COUNT_MAX: u64 = 16;
    /// Maximum size of one image.
    pub const BYTES_MAX: u64 = 16_000_000;

    /// Draws the images of one message.
    fn draw(&self, random: &mut Random) -> Vec<Image> {
        if !random.chance(self.probability) {
            return Vec::new();
        }

        (0..self.count.draw(random))
            .map(|_| Image {
                id: random.next_u64(),
                bytes: self.bytes,
                tokens: self.tokens.draw(random) as u32,
            })
            .collect()
    }
}

/// Expands one workload's main conversations into tasks.
#[derive(Debug)]
pub(super) struct TaskGenerator {
    task: TaskShape,
    /// Even if this stream is replaced, later conversations differ from all earlier ones.
    pub(super) random: Random,
    last_conversation: u64,
}

impl TaskGenerator {
    pub(super) const fn new(task: TaskShape, random: Random) -> Self {
        Self {
            task,
            random,
            last_conversation: FIRST_CONVERSATION,
        }
    }

    /// Returns the turns of each task in session `number`. The first task follows `spec`. Further rollouts copy its
    /// first prompt, and draw everything else from `shape`.
    pub(super) fn session(
        &mut self,
        shape: &Shape,
        spec: &SessionSpec,
        number: u64,
    ) -> Vec<Vec<ClientRequest>> {
        let first_images = self.draw_images();
        let mut tasks = vec![self.task(spec.clone(), number, &first_images)];

        for _ in 1..self.task.rollouts {
            let mut rollout = shape.draw_spec(0, &mut self.random);
            rollout.shared_tokens = spec.shared_tokens;
            rollout.turns[0].message_tokens = spec.turns[0].message_tokens;

            self.last_conversation += 1;
            let mut turns = self.task(rollout, self.last_conversation, &first_images);
            share_prompt(&tasks[0][0], &mut turns);
            tasks.push(turns);
        }
        tasks
    }

    /// Builds a main conversation with its images and children.
    fn task(
        &mut self,
        spec: SessionSpec,
        number: u64,
        first_images: &[Image],
    ) -> Vec<ClientRequest> {
        let mut turns = if self.task.images.is_some() {
            self.image_chat(spec, number, first_images)
        } else {
            spec.requests(number)
        };

        for turn in turns.iter_mut().skip(1) {
            turn.children = self.draw_children();
        }
        turns
    }

    /// Builds a conversation whose messages have images in addition to the text in `spec`.
    fn image_chat(
        &mut self,
        mut spec: SessionSpec,
        number: u64,
        first_images: &[Image],
    ) -> Vec<ClientRequest> {
        let mut chat = Vec::new();
        let mut image_bytes = 0;

        for turn in &mut spec.turns {
            let (prefix_tokens, images) = if chat.is_empty() {
                (spec.shared_tokens, first_images.to_vec())
            } else {
                (0, self.draw_images())
            };
            image_bytes += images.iter().map(|image| image.bytes).sum::<u64>();
            if image_bytes > CONVERSATION_IMAGE_BYTES_MAX && !chat.is_empty() {
                break;
            }

            let chat_turn = ChatTurn {
                text_tokens: (prefix_tokens + turn.message_tokens) as u32,
                images,
                output_tokens: turn.output_tokens as u32,
            };
            turn.message_tokens += u64::from(chat_turn.image_tokens());
            chat.push(chat_turn);
        }
        spec.turns.truncate(chat.len());

        let chat: Arc<[ChatTurn]> = chat.into();
        let mut turns = spec.requests(number);
        for turn in &mut turns {
            turn.chat = Some(Arc::clone(&chat));
        }
        turns
    }

    fn draw_images(&mut self) -> Vec<Image> {
        match &self.task.images {
            Some(images) => images.draw(&mut self.random),
            None => Vec::new(),
        }
    }

    /// Draws the side calls and sub-agents that precede one turn.
    fn draw_children(&mut self) -> Vec<Vec<ClientRequest>> {
        let mut conversations = Vec::new();

        for (role, children) in [
            (RequestRole::SideCall, &self.task.side_calls),
            (RequestRole::SubAgent, &self.task.sub_agents),
        ] {
            let Some(children) = children else { continue };
            if !self.random.chance(children.probability) {
                continue;
            }

            for _ in 0..children.count.draw(&mut self.random) {
                let mut spec = children.shape.draw_spec(0, &mut self.random);
                spec.prefix += SUB_AGENT_PREFIX;

                self.last_conversation += 1;
                let mut requests = spec.requests(self.last_conversation);
                for request in &mut requests {
                    request.role = role;
                }
                conversations.push(requests);
            }
        }
        conversations
    }
}

/// Makes a rollout's conversation start with the complete blocks of `original`'s prompt.
fn share_prompt(original: &ClientRequest, rollout: &mut [ClientRequest]) {
    let prompt_blocks = (original.prompt_tokens / BLOCK_TOKENS) as usize;
    let shared = original.blocks.iter().take(prompt_blocks);
    let own = rollout[0].blocks.iter().skip(prompt_blocks);
    let blocks: Arc<[u64]> = shared.chain(own).copied().collect();

    for turn in rollout {
        turn.blocks = Arc::clone(&blocks);
    }
}
