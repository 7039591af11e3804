//! The Redlock recipe over RESP. With one server, it is the usual `SET NX PX`.

use super::pipeline::{Pipeline, dial};
use super::servers::Status;
use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use core::net::SocketAddr;
use core::task::Poll;
use core::time::Duration;
use std::io::Write as _;

const TTL_MS: &[u8] = b"30000";
const RELEASE_SCRIPT: &[u8] =
    b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
/// Maximum random delay after a refusal, in µs. The timer rounds it up to whole milliseconds.
const MAX_RETRY_MICROS: u64 = 2000;

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let server = Pipeline::start(dial(addr).await?, decode);
    let info = server.call(encode(&[b"INFO", b"server"])?).await?;
    let version = str::from_utf8(&info)?
        .lines()
        .find_map(|line| line.strip_prefix("redis_version:"));
    Ok(Status {
        version: version.context("INFO names no version")?.into(),
        // Each server decides alone.
        leads: true,
    })
}

pub(super) async fn locks(addrs: &[SocketAddr], keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    let (mut servers, mut script_hash) = (Vec::new(), Bytes::new());
    for &addr in addrs {
        let server = Pipeline::start(dial(addr).await?, decode);
        script_hash = server
            .call(encode(&[b"SCRIPT", b"LOAD", RELEASE_SCRIPT])?)
            .await?;
        servers.push(server);
    }
    let lock = |key: &String| Lock {
        servers: servers.clone(),
        script_hash: script_hash.clone(),
        key: key.clone().into(),
        value: [0; 16],
    };
    Ok(keys.iter().map(lock).collect())
}

pub(super) struct Lock {
    servers: Vec<Pipeline<Bytes>>,
    script_hash: Bytes,
    key: Bytes,
    /// Random value of the current attempt.
    value: [u8; 16],
}

impl Lock {
    pub(super) async fn acquire(&mut self) -> anyhow::Result<()> {
        loop {
            self.value = fastrand::u128(..).to_le_bytes();
            if self
                .majority(&[b"SET", &self.key, &self.value, b"NX", b"PX", TTL_MS], "OK")
                .await?
            {
                return Ok(());
            }
            // A minority may have accepted the value.
            if self.servers.len() > 1 {
                self.delete().await?;
            }
            tokio::time::sleep(Duration::from_micros(fastrand::u64(..MAX_RETRY_MICROS))).await;
        }
    }

    pub(super) async fn release(&self) -> anyhow::Result<()> {
        ensure!(self.delete().await?, "the lock was lost before its release");
        Ok(())
    }

    async fn delete(&self) -> anyhow::Result<bool> {
        self.majority(
            &[b"EVALSHA", &self.script_hash, b"1", &self.key, &self.value],
            "1",
        )
        .await
    }

    /// Sends a command to all servers at once. Returns `true` as soon as a majority has sent the expected reply.
    async fn majority(&self, command: &[&[u8]], expected: &str) -> anyhow::Result<bool> {
        let request = encode(command)?;
        let mut pending: Vec<_> = self
            .servers
            .iter()
            .map(|server| Box::pin(server.call(request.clone())))
            .collect();
        let mut missing = pending.len() / 2 + 1;
        core::future::poll_fn(|context| {
            for index in (0..pending.len()).rev() {
                if let Poll::Ready(reply) = pending[index].as_mut().poll(context) {
                    drop(pending.swap_remove(index));
                    missing -= usize::from(reply? == expected);
                    if missing == 0 || missing > pending.len() {
                        return Poll::Ready(Ok(missing == 0));
                    }
                }
            }
            Poll::Pending
        })
        .await
    }
}

fn encode(command: &[&[u8]]) -> std::io::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(128);
    write!(out, "*{}\r\n", command.len())?;
    for word in command {
        write!(out, "${}\r\n", word.len())?;
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
    Ok(out)
}

/// Removes one complete reply and returns its text. The text of nil is empty.
fn decode(input: &mut BytesMut) -> anyhow::Result<Option<Bytes>> {
    let Some(end) = input.windows(2).position(|pair| pair == b"\r\n") else {
        return Ok(None);
    };
    let (start, length) = match &input[..end] {
        b"$-1" => (end, 0),
        [b'+' | b':', text @ ..] => (1, text.len()),
        [b'$', length @ ..] => (end + 2, usize::from(str::from_utf8(length)?.parse::<u16>()?)),
        other => bail!("Redis answered {:?}", String::from_utf8_lossy(other)),
    };
    if input.len() < start + length + 2 {
        return Ok(None);
    }
    input.advance(start);
    let text = input.split_to(length).freeze();
    input.advance(2);
    Ok(Some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_decoded_from_single_bytes() {
        let (mut input, mut replies) = (BytesMut::new(), Vec::new());
        for &byte in b"+OK\r\n$-1\r\n:1\r\n$4\r\na\r\nb\r\n" {
            input.extend([byte]);
            replies.extend(decode(&mut input).expect("a valid reply"));
        }
        assert_eq!(replies, ["OK", "", "1", "a\r\nb"]);
    }

    #[test]
    fn errors_and_invalid_replies_are_refused() {
        for reply in ["-NOSCRIPT\r\n", "\r\n", "$-2\r\n", "$18446744073709551615\r\n"] {
            assert!(decode(&mut reply.into()).is_err(), "{reply}");
        }
    }
}
