//! Keeps the password from crossing a network unencrypted.
//!
//! `tokio-postgres` logs in by whichever method the server asks for, and has no setting to rule one out. So
//! we end the login before it gets to see such a request (PostgreSQL manual, "Message Formats").

use super::url::SslMode;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::config::SslMode as Encryption;

/// The method in `AuthenticationCleartextPassword`. The answers to SCRAM and MD5 contain only salted hashes.
const CLEARTEXT_PASSWORD: u32 = 3;

/// Returns whether a server may have the password without TLS. `None` stands for a Unix socket.
pub(super) fn is_allowed(mode: SslMode, addr: Option<SocketAddr>) -> bool {
    mode == SslMode::Disable || addr.is_none_or(|addr| addr.ip().to_canonical().is_loopback())
}

/// What the guard expects from the server next.
enum Expected {
    /// The one byte that says whether TLS follows.
    TlsAnswer,
    /// The first message, of which these bytes have arrived.
    LoginRequest(Vec<u8>),
    Anything,
}

impl Expected {
    fn advance(&mut self, byte: u8) -> io::Result<()> {
        match self {
            Self::TlsAnswer if byte == b'S' => *self = Self::Anything,
            Self::TlsAnswer => *self = Self::LoginRequest(Vec::new()),
            Self::LoginRequest(start) => {
                start.push(byte);
                if is_harmless(start)? {
                    *self = Self::Anything;
                }
            }
            Self::Anything => {}
        }
        Ok(())
    }
}

/// Judges the start of the server's first message. Returns `false` if it takes more bytes to tell.
fn is_harmless(start: &[u8]) -> io::Result<bool> {
    // A login request has a tag, a length and a method. The last two take four bytes each.
    let method = match start {
        [b'R', rest @ ..] => rest.get(4..).and_then(<[u8]>::first_chunk),
        [b'E', ..] => return Ok(true),
        // The request could hide behind any other message.
        _ => return Err(io::Error::other("the server did not begin with a login request")),
    };

    match method.copied().map(u32::from_be_bytes) {
        Some(CLEARTEXT_PASSWORD) => Err(io::Error::other(
            "refused to send the password in clear text over a connection without TLS. Enable TLS or \
             scram-sha-256 on the server, or add sslmode=disable to the URL if you trust the network",
        )),
        Some(_) => Ok(true),
        None => Ok(false),
    }
}

/// A stream that fails if the server asks for the password in clear text, unless TLS has begun.
pub(super) struct Guard<S> {
    stream: S,
    expected: Expected,
}

impl<S> Guard<S> {
    /// Guards a new connection, on which the client is about to log in with this encryption.
    pub(super) fn new(stream: S, encryption: Encryption) -> Self {
        let expected = match encryption {
            Encryption::Require => Expected::Anything,
            Encryption::Prefer => Expected::TlsAnswer,
            _ => Expected::LoginRequest(Vec::new()),
        };
        Self { stream, expected }
    }

    /// Wraps a connection to a server that [may have the password](is_allowed).
    pub(super) const fn disabled(stream: S) -> Self {
        let expected = Expected::Anything;
        Self { stream, expected }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guard<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;

        let mut received = buf.filled().iter().skip(before);
        let result = received.try_for_each(|&byte| self.expected.advance(byte));
        if result.is_err() {
            buf.set_filled(before);
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;

    /// Reads what a server sends in two pieces, for each way to cut it. Returns whether the guard passes it.
    async fn passes(encryption: Encryption, sent: &[u8]) -> bool {
        let mut verdicts = Vec::new();
        for cut in 0..sent.len() {
            let (first, second) = sent.split_at(cut);
            let mut guard = Guard::new(first.chain(second), encryption);
            let mut received = Vec::new();
            let result = guard.read_to_end(&mut received).await;

            assert_eq!(result.is_ok(), received == sent, "{sent:?} cut at {cut}");
            verdicts.push(result.is_ok());
        }

        verdicts.dedup();
        assert_eq!(verdicts.len(), 1, "{sent:?}");
        verdicts[0]
    }

    #[tokio::test]
    async fn only_a_request_for_cleartext_without_tls_is_refused_however_it_is_cut() {
        for method in 0..=12 {
            let request = [b'R', 0, 0, 0, 8, 0, 0, 0, method];
            let after = |prefix: &[u8]| [prefix, &request].concat();

            assert_eq!(passes(Encryption::Disable, &request).await, method != 3);
            assert_eq!(passes(Encryption::Prefer, &after(b"N")).await, method != 3);
            assert_eq!(passes(Encryption::Prefer, &after(b"?")).await, method != 3);
            assert!(passes(Encryption::Prefer, &after(b"S")).await);

            // Neither a notice nor an answer to a question that was never asked gets around the guard.
            assert!(!passes(Encryption::Disable, &after(b"N\0\0\0\x05\0")).await);
            assert!(!passes(Encryption::Disable, &after(b"S")).await);
        }
        assert!(passes(Encryption::Disable, b"E\0\0\0\x05\0").await);
    }

    #[test]
    fn cleartext_is_allowed_only_on_this_machine_or_on_request() {
        assert!(is_allowed(SslMode::Prefer, None));
        for (addr, is_local) in [
            ("127.0.0.2:1", true),
            ("[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", true),
            ("192.0.2.1:1", false),
            ("[2001:db8::1]:1", false),
        ] {
            let addr = Some(addr.parse().unwrap());
            assert_eq!(is_allowed(SslMode::Prefer, addr), is_local);
            assert_eq!(is_allowed(SslMode::Allow, addr), is_local);
            assert!(is_allowed(SslMode::Disable, addr));
        }
    }
}
