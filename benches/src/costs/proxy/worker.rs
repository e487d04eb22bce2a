//! A stub worker that responds to health checks, discovery requests and metrics scrapes like an idle vLLM. Chat
//! responses are left to the benchmark.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::Sender;
use std::thread;

use serde_json::json;

use super::chat::MODEL;
use super::connection::Connection;

const METRICS: &str = "\
process_start_time_seconds 1764400000.5
vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"100000\"} 1.0
vllm:num_requests_running{engine=\"0\"} 0.0
vllm:num_requests_waiting{engine=\"0\"} 0.0
";

/// Starts a worker. After reading a chat request, the worker sends its connection to `chat_requests`.
pub(super) fn start(chat_requests: Sender<Connection>) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;

    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let chat_requests = chat_requests.clone();
            thread::spawn(move || serve(stream, &chat_requests));
        }
    });
    Ok(address)
}

/// Reads requests from one keep-alive connection until it closes.
fn serve(stream: TcpStream, chat_requests: &Sender<Connection>) -> io::Result<()> {
    let mut connection = Connection::new(stream)?;
    loop {
        let request = connection.read_message()?;
        let path = request.split([' ', '?']).nth(1).unwrap_or_default();

        if path == "/v1/chat/completions" {
            chat_requests
                .send(connection.try_clone()?)
                .map_err(io::Error::other)?;
        } else {
            connection.write(probe_response(path).as_bytes())?;
        }
    }
}

/// Returns the complete HTTP response to a health check, discovery request or metrics scrape.
fn probe_response(path: &str) -> String {
    let (status, body) = match path {
        "/health" => ("200 OK", String::new()),
        "/metrics" | "/metrics/" => ("200 OK", METRICS.to_owned()),
        "/v1/models" => {
            let model = json!({"id": MODEL, "owned_by": "vllm", "max_model_len": 262_144});
            ("200 OK", json!({"data": [model]}).to_string())
        }
        _ => ("404 Not Found", String::new()),
    };

    format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}
