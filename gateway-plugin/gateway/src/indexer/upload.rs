//! Receives the message of a call within the limits of the process.
//!
//! tonic bounds the size of one message, but not the number of unfinished ones. Upholds I9.

use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::Status;

use crate::http::budget::Share;
use crate::http::upload::Buffer;

/// Maximum size of a message. The router sends at most 8 MiB of hashes.
pub(super) const MESSAGE_BYTES_MAX: usize = 9 << 20;
/// Time in which a message must arrive. The router is on the same host.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the body of a call. It counts in `memory` until it is dropped.
pub(super) async fn receive(
    mut body: impl Body<Data = Bytes> + Unpin,
    memory: Share,
) -> Result<Bytes, Status> {
    let mut buffer = Buffer::new(memory);
    let reading = async {
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| Status::cancelled("the message is incomplete"))?;
            let piece = frame.into_data().unwrap_or_default();
            if buffer.bytes.len() + piece.len() > MESSAGE_BYTES_MAX {
                return Err(Status::out_of_range(format!(
                    "the message has more than {MESSAGE_BYTES_MAX} bytes"
                )));
            }
            if !buffer.push(&piece, None) {
                return Err(Status::unavailable("limits.body_memory is used up"));
            }
        }
        Ok(())
    };
    let late = |_| Status::unavailable("the message did not arrive in time");
    timeout(UPLOAD_TIMEOUT, reading).await.map_err(late)??;
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use covey_router::Limit;
    use futures_util::{StreamExt as _, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tokio::time::Instant;

    use super::*;
    use crate::http::budget::Budget;

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_message_releases_its_memory_after_the_timeout() {
        let (memory, start) = (
            Budget::new(Limit {
                amount: 100,
                is_shared: false,
            }),
            Instant::now(),
        );
        let first = Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"part")));
        let body = StreamBody::new(stream::iter([first]).chain(stream::pending()));
        let code = receive(body, memory.share(0))
            .await
            .map_err(|status| status.code());
        assert_eq!(code, Err(tonic::Code::Unavailable));
        assert_eq!((start.elapsed(), memory.used()), (UPLOAD_TIMEOUT, 0));
    }
}
