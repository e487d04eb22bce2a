//! The limits on the secrets that a mesh member accepts.

/// The minimum length of a secret.
pub const SECRET_BYTES_MIN: usize = 32;
/// How many secrets a gateway can accept besides its own. Each one adds a signature check to the handshake.
pub const ACCEPTED_SECRETS_MAX: usize = 4;
