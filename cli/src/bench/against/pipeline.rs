//! A connection that many clients share, for protocols that answer in the order of the requests.

use alloc::collections::VecDeque;
use anyhow::Context as _;
use bytes::BytesMut;
use core::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

/// Minimum free space for a read, in bytes.
const READ_SIZE: usize = 8192;

type Call<T> = (Vec<u8>, oneshot::Sender<anyhow::Result<T>>);

/// Opens a connection that sends small requests without delay.
pub(super) async fn dial(addr: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(addr)
        .await
        .with_context(|| format!("cannot connect to {addr}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A handle of the connection, which closes with its last handle.
#[derive(Clone)]
pub(super) struct Pipeline<T>(mpsc::UnboundedSender<Call<T>>);

impl<T: Send + 'static> Pipeline<T> {
    /// Starts the task of the connection. `decode` removes one reply from the input, if it is complete.
    pub(super) fn start(
        mut stream: TcpStream,
        mut decode: impl FnMut(&mut BytesMut) -> anyhow::Result<Option<T>> + Send + 'static,
    ) -> Self {
        let (sender, mut calls) = mpsc::unbounded_channel::<Call<T>>();
        tokio::spawn(async move {
            let (mut input, mut callers) = (BytesMut::new(), VecDeque::new());
            let exchange = async {
                loop {
                    input.reserve(READ_SIZE);
                    tokio::select! {
                        call = calls.recv() => {
                            let Some((mut output, caller)) = call else { return Ok(()) };
                            callers.push_back(caller);
                            while let Ok((request, caller)) = calls.try_recv() {
                                output.extend(request);
                                callers.push_back(caller);
                            }
                            stream.write_all(&output).await?;
                        }
                        read = stream.read_buf(&mut input) => {
                            anyhow::ensure!(read? > 0, "the server closed the connection");
                            while let Some(reply) = decode(&mut input)? {
                                // The caller may have dropped its future.
                                let _ = callers.pop_front().context("a reply has no request")?.send(Ok(reply));
                            }
                        }
                    }
                }
            };
            if let Err(error) = exchange.await {
                for caller in callers {
                    let _ = caller.send(Err(anyhow::anyhow!("{error:#}")));
                }
            }
        });
        Self(sender)
    }

    /// Sends a request, also if the future of its reply is never polled.
    pub(super) fn call(&self, request: Vec<u8>) -> impl Future<Output = anyhow::Result<T>> + use<T> {
        let (caller, reply) = oneshot::channel();
        // A failure drops `caller`, so the future reports it.
        let _ = self.0.send((request, caller));
        async { reply.await.context("the connection has ended")? }
    }
}
