//! [`Relay`]: a TCP proxy in front of an engine, which lets a test break the network path to that engine.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A running relay. It stops with the test's runtime.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    is_cut: watch::Sender<bool>,
}

impl Relay {
    pub(super) async fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (is_cut, receiver) = watch::channel(false);

        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, target, receiver.clone()));
            }
        });
        Self { address, is_cut }
    }

    /// Resets the open connections, and every new one until [`Self::heal`].
    pub(super) fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    pub(super) fn heal(&self) {
        self.is_cut.send_replace(false);
    }
}

async fn serve(
    mut client: TcpStream,
    target: SocketAddr,
    mut is_cut: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    tokio::select! {
        biased;
        // Without a linger time, closing the socket sends a TCP reset.
        _ = is_cut.wait_for(|is_cut| *is_cut) => client.set_zero_linger(),
        copied = copy_bidirectional(&mut client, &mut server) => copied.map(drop),
    }
}
