//! [`Chat`]: a synthetic streaming request, for benchmarks against stub workers.

use covey::Api;
use covey_testbed::MODEL;
use serde_json::json;

/// A streaming chat request.
pub(super) struct Chat {
    /// Requests with different numbers have no shared prefix.
    pub(super) number: usize,
    pub(super) prompt_bytes: usize,
    pub(super) output_tokens: usize,
}

impl Chat {
    /// Sends the request to a gateway and waits for the response headers. Fails on an error status.
    pub(super) async fn send(
        self,
        http: &reqwest::Client,
        gateway: std::net::SocketAddr,
    ) -> reqwest::Result<reqwest::Response> {
        // Fill the prompt with the request number, padded to eight bytes.
        let content = format!("{:07} ", self.number).repeat(self.prompt_bytes.div_ceil(8));
        let body = json!({
            "model": MODEL, "stream": true, "max_tokens": self.output_tokens,
            "messages": [{"role": "user", "content": content}],
        });

        let request = http.post(format!("http://{gateway}{}", Api::Chat.path()));
        request.json(&body).send().await?.error_for_status()
    }
}
