//! The mesh affects the selection of workers, never the bytes of requests.

use crate::kit::*;

async fn sent_with(mesh: &[&str]) -> Vec<Recorded> {
    let worker = FakeWorker::start(|_| chat_stream(&["hel", "lo"])).await;
    let gateway = gateway(&[&worker], mesh).await;
    for turn in 0..3 {
        let request = gateway
            .post(CHAT)
            .header("authorization", "Bearer k")
            .header("x-session-id", "s-1")
            .header("x-request-id", "r-1")
            .header("user-agent", "client/1")
            .body(chat_body(&"turn ".repeat(200 + turn), true).to_string());
        request
            .send()
            .await
            .expect("answered")
            .bytes()
            .await
            .expect("a stream");
    }
    let port = worker.address.port().to_string();
    let mask = |mut recorded: Recorded| {
        recorded.head = recorded.head.replace(&port, "PORT");
        recorded
    };
    worker.requests().into_iter().map(mask).collect()
}

#[tokio::test]
async fn mesh_off_and_mesh_on_send_byte_identical_requests() {
    let mesh = Mesh::new().unwrap();
    let off = sent_with(&[]).await;
    let on = sent_with(&[&mesh.add_member("gw-a")]).await;
    assert_eq!(off.len(), 3);
    assert_eq!(off, on);
}
