//! [`Client`]: calls an indexer with messages that are created from the schema file.

use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost_reflect::prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tower::service_fn;

use crate::kit::*;

/// A client that knows the schema file only.
pub(super) struct Client {
    schema: DescriptorPool,
    sender: http2::SendRequest<tonic::body::Body>,
    origin: axum::http::Uri,
    connection: tokio::task::AbortHandle,
}

/// Encodes and decodes nothing.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;
    fn encoder(&mut self) -> Self {
        Self
    }
    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;
    fn encode(&mut self, item: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;
    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut item = vec![0; from.remaining()];
        from.copy_to_slice(&mut item);
        Ok(Some(item))
    }
}

impl Client {
    pub(super) async fn new(indexer: &TestGateway) -> Self {
        Self::at(&indexer.running.listen().to_string()).await
    }

    pub(super) async fn at(address: &str) -> Self {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/kv_indexer.proto");
        let files = protox::compile([&file], [file.parent().expect("a directory")])
            .expect("a valid schema");
        let stream = TcpStream::connect(address)
            .await
            .expect("the indexer listens");
        stream.set_nodelay(true).expect("a connected socket");
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (sender, connection) = handshake.expect("HTTP/2");
        Self {
            connection: tokio::spawn(connection).abort_handle(),
            schema: DescriptorPool::from_file_descriptor_set(files).expect("a valid schema"),
            origin: format!("http://{address}").parse().expect("a URI"),
            sender,
        }
    }

    pub(super) async fn call(&self, method: &str, request: Vec<u8>) -> Result<Vec<u8>, Status> {
        let sender = self.sender.clone();
        let service = service_fn(move |request| sender.clone().send_request(request));
        let mut grpc =
            Grpc::with_origin(service, self.origin.clone()).max_encoding_message_size(16 << 20);
        grpc.ready().await.expect("connected");
        let path = format!("/kv_indexer.v1.KVIndexer/{method}")
            .parse()
            .expect("a path");
        grpc.unary(tonic::Request::new(request), path, Raw)
            .await
            .map(tonic::Response::into_inner)
    }

    /// Sends a lookup with any body. Returns the error that it gets.
    pub(super) async fn send_raw(&self, body: tonic::body::Body) -> Status {
        let uri = format!(
            "{}kv_indexer.v1.KVIndexer/MatchExternalKvPrefix",
            self.origin
        );
        let request = axum::http::Request::post(uri).header("content-type", "application/grpc");
        let response = self
            .sender
            .clone()
            .send_request(request.body(body).expect("a request"))
            .await;
        let status = Status::from_header_map(response.expect("answered").headers());
        status.expect("an error")
    }

    /// Ends the connection with its unfinished calls.
    pub(super) fn disconnect(self) {
        self.connection.abort();
    }

    /// Returns the matched blocks by address, in the order of the response.
    pub(super) async fn matches(
        &self,
        hashes: &[i64],
        max_blocks: u32,
    ) -> Result<Vec<(String, u32)>, Status> {
        let service = self
            .schema
            .get_service_by_name("kv_indexer.v1.KVIndexer")
            .expect("the service");
        let method = service
            .methods()
            .find(|method| method.name() == "MatchExternalKvPrefix")
            .expect("the method");
        let mut request = DynamicMessage::new(method.input());
        request.set_field_by_name(
            "hashes",
            Value::List(hashes.iter().map(|hash| Value::I64(*hash)).collect()),
        );
        request.set_field_by_name("max_blocks", Value::U32(max_blocks));
        let reply = self.call(method.name(), request.encode_to_vec()).await?;
        let reply = DynamicMessage::decode(method.output(), &reply[..]).expect("a response");
        let field = |message: &DynamicMessage, name: &str| {
            message
                .get_field_by_name(name)
                .expect("a field")
                .into_owned()
        };
        let Value::List(matches) = field(&reply, "matches") else {
            panic!("not a list")
        };
        let of = |found: &Value| {
            let found = found.as_message().expect("a message");
            let address = field(found, "worker_address")
                .as_str()
                .expect("a text")
                .to_owned();
            (
                address,
                field(found, "matched_prefix_blocks")
                    .as_u32()
                    .expect("a number"),
            )
        };
        let matches: Vec<_> = matches.iter().map(of).collect();
        let best = matches.first().map_or(0, |(_, blocks)| *blocks);
        assert_eq!(field(&reply, "best_prefix_blocks").as_u32(), Some(best));
        Ok(matches)
    }
}
