//! [`Network`]: the TCP paths from the gateways to the workers, with a delay between zones and with faults.
//!
//! Each worker is behind one proxy. All gateways must use the same URL for a worker, as they would in production,
//! because they share their probes only then. The proxy therefore asks the kernel which process has connected.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::kit::pace;

/// The one-way delay between two zones.
pub(super) const DELAY: Duration = Duration::from_millis(50);

/// The proxies' shared state. Zones are identified by their index.
#[derive(Default)]
pub(super) struct Network {
    /// The `/proc` directory of each zone's gateway.
    gateways: Mutex<BTreeMap<usize, PathBuf>>,
    /// The zones of the gateway and of the worker, for every connection so far.
    used_paths: Mutex<BTreeSet<[usize; 2]>>,
    /// The zone that is cut off. Connections across the cut stay open, but deliver nothing.
    pub(super) cut_zone: watch::Sender<Option<usize>>,
    /// The zone whose worker is gone. Connections to that worker are reset.
    pub(super) lost_zone: Mutex<Option<usize>>,
}

impl Network {
    /// Starts the proxy for a zone's worker, and returns its URL. The proxy stops with the test's runtime.
    pub(super) async fn add_worker(self: &Arc<Self>, zone: usize, worker: SocketAddr) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());

        let network = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&network).serve(client, zone, worker));
            }
        });
        url
    }

    /// Registers a zone's gateway. Connections from unknown processes are closed.
    pub(super) fn add_gateway(&self, zone: usize, proc_directory: PathBuf) {
        self.gateways.lock().insert(zone, proc_directory);
    }

    /// Returns whether one zone's gateway has ever connected to another zone's worker.
    pub(super) fn has_connected(&self, from: usize, to: usize) -> bool {
        self.used_paths.lock().contains(&[from, to])
    }

    async fn serve(
        self: Arc<Self>,
        mut client: TcpStream,
        to: usize,
        worker: SocketAddr,
    ) -> io::Result<()> {
        let Some(from) = self.zone_of(&client)? else {
            return Ok(());
        };
        self.used_paths.lock().insert([from, to]);
        if *self.lost_zone.lock() == Some(to) {
            return client.set_zero_linger();
        }

        let mut server = TcpStream::connect(worker).await?;
        if from == to {
            return copy_bidirectional(&mut client, &mut server).await.map(drop);
        }

        let (client_reader, client_writer) = client.split();
        let (server_reader, server_writer) = server.split();
        tokio::try_join!(
            self.forward(client_reader, server_writer, [from, to]),
            self.forward(server_reader, client_writer, [from, to])
        )?;
        Ok(())
    }

    /// Copies one direction of a connection between two zones. Data that meets a cut arrives when the cut heals, as it
    /// would through TCP's retransmissions.
    async fn forward(
        &self,
        mut reader: ReadHalf<'_>,
        mut writer: WriteHalf<'_>,
        zones: [usize; 2],
    ) -> io::Result<()> {
        let mut cut_zone = self.cut_zone.subscribe();
        let mut buffer = vec![0; 256 << 10];

        loop {
            let length = reader.read(&mut buffer).await?;
            pace(DELAY).await;
            let is_open = |cut: &Option<usize>| cut.is_none_or(|zone| !zones.contains(&zone));
            cut_zone.wait_for(is_open).await.unwrap();

            if length == 0 {
                return writer.shutdown().await;
            }
            writer.write_all(&buffer[..length]).await?;
        }
    }

    /// Returns the zone of the gateway that holds the other end of a connection.
    fn zone_of(&self, client: &TcpStream) -> io::Result<Option<usize>> {
        let inode = socket_inode(client.peer_addr()?.port(), client.local_addr()?.port());
        let link = PathBuf::from(format!("socket:[{}]", inode.unwrap_or_default()));

        for (zone, directory) in &*self.gateways.lock() {
            let mut files = std::fs::read_dir(directory.join("fd"))?.flatten();
            if files.any(|file| std::fs::read_link(file.path()).is_ok_and(|target| target == link))
            {
                return Ok(Some(*zone));
            }
        }
        Ok(None)
    }
}

/// Returns the inode of the loopback TCP socket with these ports, or `None` if the socket is closed.
///
/// This uses [sock_diag(7)](https://man7.org/linux/man-pages/man7/sock_diag.7.html), because reading `/proc/net/tcp`
/// takes longer than the delay between zones while other tests are running.
fn socket_inode(local_port: u16, peer_port: u16) -> Option<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const AF_INET: u8 = 2;
    const IPPROTO_TCP: u8 = 6;
    const REQUEST_BYTES: u32 = 72;
    const INODE_OFFSET: usize = 84;

    let mut loopback = [0; 16];
    loopback[..4].copy_from_slice(&Ipv4Addr::LOCALHOST.octets());
    let fields: [&[u8]; 12] = [
        // `nlmsghdr`, without a sequence number or a port ID.
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`, for all TCP states.
        &[AF_INET, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        // `inet_diag_sockid`, for any interface and without a cookie.
        &local_port.to_be_bytes(),
        &peer_port.to_be_bytes(),
        &loopback,
        &loopback,
        &[0; 4],
        &[0xff; 8],
    ];

    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol)).unwrap();
    socket.send(&fields.concat()).unwrap();
    let mut reply = [0; 1_024];
    let length = socket.read(&mut reply).unwrap();

    let is_found = reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    let inode = reply[..length].get(INODE_OFFSET..)?.first_chunk()?;
    is_found.then(|| u32::from_ne_bytes(*inode))
}
