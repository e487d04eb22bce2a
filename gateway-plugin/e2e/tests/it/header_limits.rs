//! The gateway accepts at least the headers that nginx does by default: 1,000 fields and 32 KiB in a request, and one
//! memory page in a response.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Request};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::kit::*;

/// Returns `count` headers, each with a name and a value of 32 bytes in total.
fn headers(count: usize) -> HeaderMap {
    let field = |number| {
        let name = HeaderName::try_from(format!("x-field-{number:04}")).unwrap();
        (name, "v".repeat(20).try_into().unwrap())
    };
    (0..count).map(field).collect()
}

#[tokio::test]
async fn a_thousand_request_headers_reach_the_worker_over_both_http_versions() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = chat_body("x", false).to_string();
    let with_headers = |count| {
        gateway
            .post(CHAT)
            .headers(headers(count))
            .body(body.clone())
    };

    assert_eq!(status_of(with_headers(1_000)).await, 200);
    let scrape = gateway.admin_get("/metrics").headers(headers(1_000));
    assert_eq!(status_of(scrape).await, 200);

    let stream = TokioIo::new(TcpStream::connect(&gateway.listen).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream)
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = Request::post(gateway.url(CHAT)).body(Body::from(body.clone()));
    let mut request = request.unwrap();
    *request.headers_mut() = headers(1_000);
    assert_eq!(sender.send_request(request).await.unwrap().status(), 200);

    assert_eq!(status_of(with_headers(1_025)).await, 431);
    let count = |request: &Recorded| request.head.matches("x-field-").count();
    assert_eq!(
        Vec::from_iter(worker.requests().iter().map(count)),
        [1_000; 2]
    );
}

#[tokio::test]
async fn a_worker_with_a_thousand_response_headers_is_healthy_and_served() {
    let worker = FakeWorker::for_all_paths(|_| {
        let fields = "x-a: 1\r\n".repeat(1_000);
        let head = format!("HTTP/1.1 200 OK\r\n{fields}connection: close\r\ncontent-length: 2");
        vec![raw(&format!("{head}\r\n\r\n{{}}"))]
    })
    .await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;

    let client = covey_testbed::launch::http().http1_max_headers(2_000);
    let request = client.build().unwrap().post(gateway.url(CHAT));
    let response = response_of(request.json(&chat_body("x", false))).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers().get_all("x-a").iter().count(), 1_000);
}
