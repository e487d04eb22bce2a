//! [`Counting`]: counts the QUIC packets that have no key, or that their key rejects.
//!
//! quinn drops them and has no counter, so its keys and its check of connection IDs are wrapped. Datagrams that it drops
//! before both, for example because of a malformed header, are not seen.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quinn::crypto::{
    ClientConfig, CryptoError, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey,
    ServerConfig, Session, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{
    ConnectError, ConnectionId, ConnectionIdGenerator, InvalidCid, Side, TransportError,
};

use super::counters::Counter;

/// A part of quinn whose results stay unchanged.
pub(super) struct Counting<T> {
    inner: T,
    failures: Arc<Counter>,
}

impl<T> Counting<T> {
    pub(super) fn new(inner: T, failures: &Arc<Counter>) -> Self {
        let failures = Arc::clone(failures);
        Self { inner, failures }
    }

    pub(super) fn wrap<U>(&self, inner: U) -> Box<Counting<U>> {
        Box::new(Counting::new(inner, &self.failures))
    }

    fn keys(&self, mut keys: Keys) -> Keys {
        keys.packet.remote = self.wrap(keys.packet.remote);
        keys
    }
}

impl PacketKey for Counting<Box<dyn PacketKey>> {
    fn decrypt(&self, packet: u64, header: &[u8], data: &mut BytesMut) -> Result<(), CryptoError> {
        let result = self.inner.decrypt(packet, header, data);
        result.inspect_err(|_| self.failures.add(1))
    }

    fn encrypt(&self, packet: u64, buf: &mut [u8], header_len: usize) {
        self.inner.encrypt(packet, buf, header_len);
    }

    fn tag_len(&self) -> usize {
        self.inner.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.inner.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.inner.integrity_limit()
    }
}

impl<T: ConnectionIdGenerator> ConnectionIdGenerator for Counting<T> {
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let result = self.inner.validate(id);
        result.inspect_err(|_| self.failures.add(1))
    }

    fn generate_cid(&mut self) -> ConnectionId {
        self.inner.generate_cid()
    }

    fn cid_len(&self) -> usize {
        self.inner.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        self.inner.cid_lifetime()
    }
}

impl<T: ClientConfig> ClientConfig for Counting<Arc<T>> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        name: &str,
        params: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        Ok(self.wrap(Arc::clone(&self.inner).start_session(version, name, params)?))
    }
}

impl<T: ServerConfig> ServerConfig for Counting<Arc<T>> {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        Ok(self.keys(self.inner.initial_keys(version, id)?))
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.inner.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        version: u32,
        params: &TransportParameters,
    ) -> Box<dyn Session> {
        self.wrap(Arc::clone(&self.inner).start_session(version, params))
    }
}

impl Session for Counting<Box<dyn Session>> {
    fn initial_keys(&self, id: &ConnectionId, side: Side) -> Keys {
        self.keys(self.inner.initial_keys(id, side))
    }

    fn write_handshake(&mut self, buf: &mut Vec<u8>) -> Option<Keys> {
        self.inner.write_handshake(buf).map(|keys| self.keys(keys))
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        let mut keys = self.inner.next_1rtt_keys()?;
        keys.remote = self.wrap(keys.remote);
        Some(keys)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.inner.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.inner.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.inner.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.inner.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.inner.is_handshaking()
    }

    fn read_handshake(&mut self, buf: &[u8]) -> Result<bool, TransportError> {
        self.inner.read_handshake(buf)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.inner.transport_parameters()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.inner.is_valid_retry(id, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.inner.export_keying_material(output, label, context)
    }
}
