//! [`Role`]: the part of a request that a worker processes.

use serde::Deserialize;

/// The part of a request that a worker processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Role {
    /// All of it.
    #[default]
    Both,
    /// It computes the prompt. A decode worker receives the KV blocks and generates the response.
    Prefill,
    /// It generates the response. It also computes prompts that are too short for a transfer.
    Decode,
    /// It encodes images, audio and video for a prefill worker.
    Encode,
}

impl Role {
    /// All roles, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Both, Self::Prefill, Self::Decode, Self::Encode];

    /// Returns whether the worker generates responses. The client's request is sent to such a worker.
    #[must_use]
    pub const fn answers(self) -> bool {
        matches!(self, Self::Both | Self::Decode)
    }

    /// Returns the name, as in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Both => "both",
            Self::Prefill => "prefill",
            Self::Decode => "decode",
            Self::Encode => "encode",
        }
    }
}
