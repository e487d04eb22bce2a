//! A TCP relay between gateways and an engine. It keeps the bytes of both directions, so that a test can compare the
//! bodies that the engine received and sent with those of the client.
//!
//! The relay forwards bytes as they arrive. It parses HTTP only afterwards, in [`Relay::exchanges`].

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

type Log = Arc<Mutex<Vec<u8>>>;

/// Body bytes of one request and of its response, as the engine received and sent them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Exchange {
    pub(crate) request: Vec<u8>,
    pub(crate) response: Vec<u8>,
}

pub(crate) struct Relay {
    address: SocketAddr,
    /// Bytes to the engine and bytes from it, for each connection.
    connections: Arc<Mutex<Vec<(Log, Log)>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Relay {
    /// Starts a relay to `engine`, a URL without a path.
    pub(crate) async fn start(engine: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("it binds");
        let address = listener.local_addr().expect("an address");
        let connections: Arc<Mutex<Vec<(Log, Log)>>> = Arc::default();
        let (engine, kept) = (
            engine.trim_start_matches("http://").to_owned(),
            Arc::clone(&connections),
        );
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let logs = (Log::default(), Log::default());
                kept.lock().push(logs.clone());
                tokio::spawn(forward(client, engine.clone(), logs));
            }
        });
        Self {
            address,
            connections,
            task,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the completed exchanges of requests that had an `x-request-id`, by this id.
    pub(crate) fn exchanges(&self) -> HashMap<String, Exchange> {
        let mut exchanges = HashMap::new();
        for (to_engine, from_engine) in self.connections.lock().iter() {
            let requests = messages(&to_engine.lock());
            let responses = messages(&from_engine.lock());
            for (request, response) in requests.into_iter().zip(responses) {
                if let Some(id) = header(&request.head, "x-request-id") {
                    let exchange = Exchange {
                        request: request.body,
                        response: response.body,
                    };
                    exchanges.insert(id.to_owned(), exchange);
                }
            }
        }
        exchanges
    }
}

async fn forward(client: TcpStream, engine: String, (to_engine, from_engine): (Log, Log)) {
    let Ok(engine) = TcpStream::connect(engine).await else {
        return;
    };
    let (client_reads, client_writes) = client.into_split();
    let (engine_reads, engine_writes) = engine.into_split();
    tokio::join!(
        copy(client_reads, engine_writes, to_engine),
        copy(engine_reads, client_writes, from_engine)
    );
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, log: Log) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        log.lock().extend_from_slice(&buffer[..length]);
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
    let _ = to.shutdown().await;
}

struct Message {
    head: String,
    body: Vec<u8>,
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines()
        .filter_map(|line| line.split_once(':'))
        .find_map(|(key, value)| key.eq_ignore_ascii_case(name).then(|| value.trim()))
}

/// Splits the bytes of one direction into HTTP/1.1 messages. An incomplete last message is dropped.
fn messages(mut bytes: &[u8]) -> Vec<Message> {
    let mut messages = Vec::new();
    while let Some(message) = message(&mut bytes) {
        messages.push(message);
    }
    messages
}

fn message(bytes: &mut &[u8]) -> Option<Message> {
    let head = String::from_utf8_lossy(until(bytes, b"\r\n\r\n")?).into_owned();
    let body = if header(&head, "transfer-encoding")
        .is_some_and(|value| value.eq_ignore_ascii_case("chunked"))
    {
        chunks(bytes)?
    } else {
        let length =
            header(&head, "content-length").map_or(0, |length| length.parse().expect("a length"));
        bytes.split_off(..length)?.to_vec()
    };
    Some(Message { head, body })
}

fn chunks(bytes: &mut &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let size = String::from_utf8_lossy(until(bytes, b"\r\n")?).into_owned();
        let size = usize::from_str_radix(size.split(';').next()?.trim(), 16).expect("a chunk size");
        body.extend_from_slice(bytes.split_off(..size)?);
        until(bytes, b"\r\n")?;
        if size == 0 {
            return Some(body);
        }
    }
}

/// Removes the bytes up to `end` and `end` itself. Returns the former.
fn until<'a>(bytes: &mut &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
    let at = bytes.windows(end.len()).position(|window| window == end)?;
    let before = bytes.split_off(..at)?;
    bytes.split_off(..end.len())?;
    Some(before)
}
