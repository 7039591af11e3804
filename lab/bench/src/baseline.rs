//! The baseline: the cost of the same exchange over plain sockets, without this library.
//!
//! It uses tokio's `UdpSocket`, with as many worker threads as the measured processes. There is no encryption,
//! no acknowledgement and no order.

use crate::args::ProcessSettings;
use crate::child::Child;
use crate::load::{Tally, Window};
use crate::protocol::{Load, Order, Report, Slice};
use crate::runtime::Runtime;
use core::net::SocketAddr;
use std::io;
use std::time::Instant;
use tokio::net::UdpSocket;

/// The receive buffer size, which is enough for any baseline datagram.
const BUFFER: usize = 64 << 10;

/// Two processes with one socket each.
pub(crate) struct Baseline {
    _echo: Child,
    addr: SocketAddr,
    pinger: Child,
}

impl Baseline {
    /// Starts both processes with the same settings as the measured ones, except that they always use tokio.
    pub(crate) fn start(settings: ProcessSettings) -> anyhow::Result<Self> {
        let runtime = Runtime::Tokio;
        let settings = ProcessSettings { runtime, ..settings };
        let mut echo = Child::spawn("baseline-echo", settings)?;
        let addr = match echo.call(&Order::Echo)? {
            Report::Echo { addr } => addr,
            other => return echo.unexpected(&other),
        };
        Ok(Self {
            _echo: echo,
            addr,
            pinger: Child::spawn("baseline-pinger", settings)?,
        })
    }

    pub(crate) fn measure(&mut self, load: Load) -> anyhow::Result<Slice> {
        self.pinger.slice(&Order::Ping { to: self.addr, load })
    }
}

/// Opens a socket that echoes all datagrams until the process exits.
pub(crate) async fn echo() -> io::Result<SocketAddr> {
    let socket = UdpSocket::bind(("127.0.0.1", 0)).await?;
    let addr = socket.local_addr()?;
    tokio::spawn(async move {
        let mut buffer = vec![0; BUFFER];
        loop {
            // An error only affects one datagram, for example because its sender has exited.
            if let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                let _ = socket.send_to(&buffer[..len], from).await;
            }
        }
    });
    Ok(addr)
}

/// Sends datagrams to an echo socket, keeping `in_flight` of them outstanding.
///
/// Lost datagrams are not retransmitted. There should be none, because the socket buffers on loopback are much larger
/// than the datagrams in flight. If all are lost, the parent reports a timeout.
pub(crate) async fn ping(to: SocketAddr, load: Load) -> anyhow::Result<Slice> {
    let socket = UdpSocket::bind(("127.0.0.1", 0)).await?;
    socket.connect(to).await?;
    let mut tally = Tally::new(Window::start(load.millis));

    // A datagram begins with its index in `began`.
    let mut buffer = vec![0x5a; load.size.max(4)];
    let mut began = vec![Instant::now(); load.in_flight];
    for (index, began) in began.iter_mut().enumerate() {
        buffer[..4].copy_from_slice(&(index as u32).to_be_bytes());
        *began = Instant::now();
        socket.send(&buffer).await?;
    }

    loop {
        let len = socket.recv(&mut buffer).await?;
        anyhow::ensure!(len == buffer.len(), "the echo sent back {len} bytes");
        let index = u32::from_be_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]);
        let now = Instant::now();
        let Some(began) = began.get_mut(index as usize) else {
            anyhow::bail!("the echo sent back something else");
        };

        tally.record(*began, now);
        if tally.is_complete(now) {
            return tally.slice();
        }

        *began = now;
        socket.send(&buffer).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_socket_answers_pings() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let slice = runtime.expect("a runtime").block_on(async {
            let to = echo().await?;
            ping(
                to,
                Load {
                    size: 128,
                    in_flight: 8,
                    millis: 1000,
                },
            )
            .await
        });

        let slice = slice.expect("loopback works");
        assert!(
            slice.per_second > 0.0 && slice.median_us > 0.5 && slice.p99_us >= slice.median_us,
            "{slice:?}"
        );
    }
}
