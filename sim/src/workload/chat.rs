//! Renders a conversation with images as a Chat Completions request body.
//!
//! A gateway cannot know how many tokens an image has, and estimates them from its size. The body therefore contains
//! each image at its full size, so that the router's own parser makes the same error as in production.

/// A user message and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatTurn {
    /// Length of the message's text. The first message includes the shared prefix.
    pub(super) text_tokens: u32,
    /// The images that follow the text.
    pub(super) images: Vec<Image>,
    pub(super) output_tokens: u32,
}

impl ChatTurn {
    pub(super) fn image_tokens(&self) -> u32 {
        self.images.iter().map(|image| image.tokens).sum()
    }
}

/// One image. Images with the same ID have the same content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) id: u64,
    /// The Base64 size, which the gateway sees.
    pub(super) bytes: u64,
    /// The length that the engine computes and caches.
    pub(super) tokens: u32,
}

impl Image {
    /// Appends the image as a content part with a data URL.
    fn write(self, body: &mut Vec<u8>) {
        body.extend_from_slice(
            br#"{"type":"image_url","image_url":{"url":"data:image/png;base64,"#,
        );

        let id = format!("{:016x}", self.id);
        body.extend_from_slice(id.repeat(self.bytes as usize / id.len()).as_bytes());

        body.extend_from_slice(br#""}}"#);
    }
}

/// Returns the request body for as many of the `turns` as `prompt` covers.
///
/// `prompt` is the [text](super::ClientRequest::text) of all prompt tokens. Images replace the text at their positions.
pub(crate) fn chat_body(
    model: &str,
    turns: &[ChatTurn],
    prompt: &[u8],
    bytes_per_token: f64,
) -> Vec<u8> {
    let to_bytes = |tokens: u32| (f64::from(tokens) * bytes_per_token) as usize;
    let text = |start: u32, tokens: u32| &prompt[to_bytes(start)..to_bytes(start + tokens)];

    let mut body = format!(r#"{{"model":{},"messages":["#, serde_json::json!(model)).into_bytes();
    let mut position = 0;

    for turn in turns {
        body.extend_from_slice(br#"{"role":"user","content":[{"type":"text","text":""#);
        body.extend_from_slice(text(position, turn.text_tokens));
        body.extend_from_slice(br#""}"#);
        for image in &turn.images {
            body.push(b',');
            image.write(&mut body);
        }
        body.extend_from_slice(b"]}");

        position += turn.text_tokens + turn.image_tokens();
        if to_bytes(position) >= prompt.len() {
            break;
        }

        body.extend_from_slice(br#",{"role":"assistant","content":""#);
        body.extend_from_slice(text(position, turn.output_tokens));
        body.extend_from_slice(br#""},"#);
        position += turn.output_tokens;
    }

    body.extend_from_slice(b"]}");
    body
}
