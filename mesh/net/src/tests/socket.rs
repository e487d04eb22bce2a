//! UDP sockets on the simulated network, and gates that stall the tasks of a process.

use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, UdpPoller};

use super::network::{Binding, Network};
use super::now;
use crate::platform::Task;
use crate::platform::udp_port::Port;

/// A bound port. Several sockets can be open on it. As with clones of a file descriptor, the first reader gets a
/// datagram.
#[derive(Clone, Debug)]
pub(super) struct VirtualPort {
    pub(super) network: Network,
    pub(super) address: SocketAddr,
    /// The address that was asked for, which may be a wildcard.
    pub(super) listen: SocketAddr,
    pub(super) binding: Binding,
}

impl Port for VirtualPort {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(self.listen)
    }

    fn open(&self) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(self.clone()))
    }
}

/// Sending never blocks: the network drops datagrams if necessary.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for VirtualPort {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit
            .segment_size
            .unwrap_or(transmit.contents.len())
            .max(1);
        for bytes in transmit.contents.chunks(size) {
            let ecn = transmit.ecn.map(|ecn| ecn as u8);
            self.network.send(
                (self.address, self.binding),
                transmit.destination,
                bytes,
                ecn,
                now(),
            );
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let capacity = bufs.len().min(meta.len());
        let mut count = 0;
        let has_received =
            self.network
                .receive((self.address, self.binding), cx.waker(), |datagram| {
                    let len = datagram.bytes.len().min(bufs[count].len());
                    bufs[count][..len].copy_from_slice(&datagram.bytes[..len]);
                    let ecn = datagram.ecn.and_then(EcnCodepoint::from_bits);
                    meta[count] = RecvMeta {
                        addr: datagram.from,
                        len,
                        stride: len,
                        ecn,
                        dst_ip: None,
                    };
                    count += 1;
                    count < capacity
                });

        if has_received {
            Poll::Ready(Ok(count))
        } else {
            Poll::Pending
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug, Default)]
struct GateState {
    is_closed: bool,
    /// Number of calls of [`Gate::end`].
    ended: u64,
    waiting: Vec<Waker>,
}

/// Stalls or ends tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Gate(Arc<Mutex<GateState>>);

impl Gate {
    /// Stalls the tasks until [`Self::open`].
    pub(super) fn close(&self) {
        self.0.lock().is_closed = true;
    }

    pub(super) fn open(&self) {
        let mut state = self.0.lock();
        state.is_closed = false;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Ends all tasks that were started before this call.
    pub(super) fn end(&self) {
        let mut state = self.0.lock();
        state.ended += 1;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Waits for the next [`Self::end`].
    fn ended(&self) -> impl Future<Output = ()> + use<> {
        let gate = self.clone();
        let ended = self.0.lock().ended;
        std::future::poll_fn(move |cx| {
            let mut state = gate.0.lock();
            if state.ended != ended {
                return Poll::Ready(());
            }
            if !state
                .waiting
                .iter()
                .any(|waker| waker.will_wake(cx.waker()))
            {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Wraps a future so that it stalls while the gate is closed.
    pub(super) fn guard<F: Future>(&self, inner: F) -> Guarded<F> {
        Guarded {
            gate: self.clone(),
            inner: Box::pin(inner),
        }
    }
}

/// A future behind a gate.
pub(super) struct Guarded<F> {
    gate: Gate,
    inner: Pin<Box<F>>,
}

impl<F> fmt::Debug for Guarded<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guarded").finish_non_exhaustive()
    }
}

impl<F: Future> Future for Guarded<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut state = self.gate.0.lock();
        if state.is_closed {
            state.waiting.push(cx.waker().clone());
            return Poll::Pending;
        }
        drop(state);
        self.inner.as_mut().poll(cx)
    }
}

/// Separate gates for a driver's event loop and its QUIC tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Gates {
    pub(super) turns: Gate,
    pub(super) quic: Gate,
}

/// Runs quinn's timers and tasks in virtual time, behind a gate.
#[derive(Debug)]
pub(super) struct VirtualRuntime(pub(super) Gate);

impl Runtime for VirtualRuntime {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(tokio::time::sleep_until(at.into()))
    }

    fn spawn(&self, future: Task<()>) {
        let guarded = self.0.guard(future);
        let ended = self.0.ended();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = ended => {}
                () = guarded => {}
            }
        });
    }

    fn wrap_udp_socket(&self, _: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn now(&self) -> std::time::Instant {
        now().into_std()
    }
}
