//! [`Conversation`]: renders the simulator's requests as chats of the same length, with the same shared prefixes.
//!
//! Bodies with images have megabytes. Their content needs no escaping, so they are concatenated instead of serialized.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher as _};

use covey_engine::TOKEN_BYTES;
use covey_simulator::workload::ClientRequest;
use covey_simulator::workload::generate::BLOCK_TOKENS;
use covey_testbed::MODEL;
use covey_worker::http::IMAGE_TOKENS;

/// The bytes that the engine's chat template adds to each turn.
const TEMPLATE_BYTES: usize =
    "<|im_start|>user\n<|im_end|>\n<|im_start|>assistant\n<|im_end|>\n".len();

/// The history of one chat.
pub(super) struct Conversation {
    /// A number that is unique within the run.
    number: u64,
    /// The Base64 size of the image in each user message, if there is one.
    image_bytes: Option<usize>,
    /// The messages so far as JSON objects, each followed by a comma.
    messages: String,
    /// How many bytes of the simulator's text the messages cover.
    position: usize,
}

/// A request body, and the text with which the engine must respond.
pub(super) struct RenderedTurn {
    pub(super) body: String,
    pub(super) script: String,
}

impl Conversation {
    pub(super) const fn new(number: u64, image_bytes: Option<usize>) -> Self {
        Self {
            number,
            image_bytes,
            messages: String::new(),
            position: 0,
        }
    }

    /// Renders the next turn, and adds it to the history together with its response.
    pub(super) fn next_turn(&mut self, request: &ClientRequest) -> RenderedTurn {
        let (prompt, script) = request.text(self.number, BLOCK_TOKENS, TOKEN_BYTES as f64);
        let prompt = String::from_utf8_lossy(&prompt);
        let script = String::from_utf8_lossy(&script).into_owned();

        let shared_bytes = request.shared_tokens.unwrap_or(0) as usize * TOKEN_BYTES;
        if self.position < shared_bytes {
            self.push_message("system", &prompt[..shared_bytes]);
            self.position = shared_bytes;
        }
        self.push_user_message(&prompt[self.position..]);

        let body = format!(
            r#"{{"model":"{MODEL}","stream":true,"stream_options":{{"include_usage":true}},"metadata":{{"covey_script":"{script}"}},"messages":[{}]}}"#,
            self.messages.trim_end_matches(',')
        );

        self.push_message("assistant", &script);
        self.position = prompt.len() + script.len();
        RenderedTurn { body, script }
    }

    fn push_message(&mut self, role: &str, text: &str) {
        let _ = write!(self.messages, r#"{{"role":"{role}","content":"{text}"}},"#);
    }

    /// Adds a message that has as many tokens as `text`, including the chat template and any image.
    fn push_user_message(&mut self, text: &str) {
        let text = &text[..text.len().saturating_sub(TEMPLATE_BYTES)];
        let Some(image_bytes) = self.image_bytes else {
            self.push_message("user", text);
            return;
        };

        let (text, replaced) = text.split_at(text.len().saturating_sub(IMAGE_TOKENS * TOKEN_BYTES));
        let mut hasher = DefaultHasher::new();
        hasher.write(replaced.as_bytes());
        let id = format!("{:016x}", hasher.finish());

        let _ = write!(
            self.messages,
            r#"{{"role":"user","content":[{{"type":"text","text":"{text}"}},{{"type":"image_url","image_url":{{"url":"data:image/png;base64,{}"}}}}]}},"#,
            id.repeat(image_bytes / id.len())
        );
    }
}

#[cfg(test)]
mod tests {
    use covey_worker::http::chat_job;

    use super::*;

    #[test]
    fn the_engine_sees_the_drawn_lengths_and_a_growing_prefix() {
        for image_bytes in [None, Some(50_000)] {
            let mut conversation = Conversation::new(1, image_bytes);
            let mut previous = Vec::new();

            for prompt_tokens in [1_000, 1_500, 2_000] {
                let turn = conversation.next_turn(&ClientRequest {
                    prompt_tokens,
                    output_tokens: 100,
                    shared_tokens: Some(128),
                    ..ClientRequest::default()
                });
                let job = chat_job(turn.body.as_bytes()).expect("a valid chat");

                assert!(job.prompt_tokens().abs_diff(prompt_tokens) < 8);
                assert!(job.prompt().starts_with(&previous));
                previous = job.prompt()[..prompt_tokens as usize].to_vec();
            }
        }
    }
}
