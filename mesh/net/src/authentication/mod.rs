//! Authentication: mutual TLS between gateways, derived from one shared secret.
//!
//! Start at [`secrets`], which turns each secret into a certificate authority through [`key_derivation`]. The authority
//! issues a certificate with the gateway's [`identity`] and [`wire_versions`], and [`tls`] configures rustls with it.
//! The secrets come from a [`secret_file`].
//! After a rotation, open connections are checked again in [`crate::links::reauthentication`].

pub(crate) mod identity;
pub(crate) mod key_derivation;
pub(crate) mod secret_file;
pub(crate) mod secrets;
pub(crate) mod tls;
pub(crate) mod wire_versions;
