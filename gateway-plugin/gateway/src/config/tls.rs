//! Builds the TLS configuration of the client port.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::error::ConfigError;
use super::settings::TlsSettings;

/// Parses the PEM texts of the certificate chain and the private key in the files of `settings`.
pub(super) fn certificate(
    settings: &TlsSettings,
    chain: &str,
    key: &str,
) -> Result<Arc<ServerConfig>, ConfigError> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|cause| pem_error("tls.cert_file", &settings.cert_file, &cause))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|cause| pem_error("tls.key_file", &settings.key_file, &cause))?;
    server_config(chain, key)
}

fn pem_error(setting: &str, path: &Path, cause: &dyn fmt::Display) -> ConfigError {
    let problem = format!("{path:?} is not a PEM file with the expected content: {cause}");
    ConfigError::new(setting, problem)
}

/// Builds a TLS server configuration that offers HTTP/2 and HTTP/1.1 through ALPN.
fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let builder = builder
        .with_safe_default_protocol_versions()
        .expect("the crypto provider should support these TLS versions");

    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    let mut config = config.map_err(|cause| {
        ConfigError::new("tls", format!("the certificate cannot be used: {cause}"))
    })?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Returns a TLS configuration with a new self-signed certificate.
pub(super) fn self_signed() -> Result<Arc<ServerConfig>, ConfigError> {
    let generated =
        rcgen::generate_simple_self_signed(["covey-picker".to_owned()]).map_err(|cause| {
            ConfigError::new("tls", format!("cannot create a certificate: {cause}"))
        })?;
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der())
        .map_err(|cause| ConfigError::new("tls", format!("cannot create a key: {cause}")))?;
    server_config(vec![generated.cert.der().clone()], key)
}

/// Returns a copy of a TLS configuration that only offers HTTP/2, as gRPC requires.
pub(super) fn grpc(config: &ServerConfig) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}
