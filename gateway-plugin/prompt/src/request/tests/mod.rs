//! Tests of reading requests, and their helpers.

mod bodies;
mod chat;
mod conversations;
mod hostile;

use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use proptest::prelude::*;
use serde_json::Value;

use super::*;

/// Size of a block of text, as by default.
const BLOCK_BYTES: u32 = 256;

#[derive(Debug, PartialEq, Eq)]
struct TextView {
    bytes: Vec<u8>,
    form: CompletionForm,
}

fn view_of_bytes(api: Api, body: &[u8]) -> TextView {
    let document = Document::scan(body);
    let (body, mut bytes) = (Body::read(document.root()), Vec::new());
    let mut out = |piece: &[u8]| bytes.extend_from_slice(piece);
    let form = view::write(api, &body, Prompts::from_body(api, &body), &mut out).form;
    TextView { bytes, form }
}

fn view_of(api: Api, body: &Value) -> TextView {
    view_of_bytes(api, body.to_string().as_bytes())
}

/// Returns the format of a model. `block_tokens` is the block size of its engines, if that is known.
fn format(block_tokens: Option<u32>) -> PromptFormat {
    let model = ModelName::new("m").expect("a name");
    let keyspace = |size| Keyspace::new(model.clone(), Unit::Tokens, size, HashKey::ZERO.id());
    PromptFormat {
        token_keyspace: block_tokens.map(|size| Arc::new(keyspace(size).expect("a block size"))),
        ..PromptFormat::text(model.clone(), BLOCK_BYTES, HashKey::ZERO)
    }
}

fn read_as(format: &PromptFormat, api: Option<Api>, body: &[u8]) -> Request {
    Request::read(api, body, |_| Cow::Borrowed(format), &|| 0)
}

fn read(api: Api, body: &Value) -> Request {
    read_as(&format(None), Some(api), body.to_string().as_bytes())
}

fn text() -> impl Strategy<Value = String> + Clone {
    prop_oneof![
        Just(String::new()),
        "[a-z ]{1,20}",
        "[\\\\\"/un\n\u{1}\u{4e2d}\u{1f600}{\\]]{1,40}",
        "[a\\\\\"]{60,140}",
        any::<String>(),
        Just("\u{0}\u{1}\u{7f}\u{80}\u{10ffff}assistant\n".to_owned()),
    ]
    .boxed()
}
