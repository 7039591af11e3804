//! The recipe of Curator's `InterProcessMutex` over ZooKeeper's client protocol.
//!
//! Each client creates an ephemeral child with a sequence number. The lowest number holds the lock, and each waiter
//! watches its predecessor. The records are those of `zookeeper.jute`.

use super::pipeline::{Pipeline, dial};
use super::servers::Status;
use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use core::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::broadcast;

/// Timeout of a session. Each request renews it, so busy clients need no pings.
const SESSION_MS: i32 = 30_000;
/// Maximum number of unread events. A waiter sees at most one for each other client of its key.
const MAX_EVENTS: usize = 256;

const CREATE: i32 = 1;
const DELETE: i32 = 2;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;

const PERSISTENT: i32 = 0;
const EPHEMERAL_SEQUENTIAL: i32 = 3;
const ALL_PERMISSIONS: i32 = 31;
const ANY_VERSION: i32 = -1;
/// Replies arrive in order, so all requests can have the same id.
const REQUEST_ID: i32 = 1;
const EVENT_ID: i32 = -1;

const NO_NODE: i32 = -101;
const NODE_EXISTS: i32 = -110;

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let (mut stream, mut text) = (dial(addr).await?, String::new());
    stream.write_all(b"srvr").await?;
    stream.read_to_string(&mut text).await?;
    let field = |name| {
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.split(['-', ',']).next());
        value.with_context(|| format!("ZooKeeper answered {text:?}"))
    };
    Ok(Status {
        version: field("Zookeeper version: ")?.into(),
        leads: field("Mode: ")? == "leader",
    })
}

pub(super) async fn locks(addr: SocketAddr, keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    let mut stream = dial(addr).await?;
    // The fields are the protocol version, the last transaction, the timeout, the session and its password.
    let hello = Record::default()
        .int(0)
        .long(0)
        .int(SESSION_MS)
        .long(0)
        .bytes([0; 16]);
    stream.write_all(&hello.frame()).await?;
    let length = u16::try_from(stream.read_u32().await?)?;
    stream.read_exact(&mut vec![0; length.into()]).await?;
    let (sender, events) = broadcast::channel(MAX_EVENTS);
    let session = Pipeline::start(stream, move |input| decode(input, &sender));
    let mut locks = Vec::new();
    for key in keys {
        let parent = format!("/{key}");
        session.call(create(&parent, PERSISTENT)).await?;
        locks.push(Lock {
            session: session.clone(),
            events: events.resubscribe(),
            parent,
            path: String::new(),
        });
    }
    Ok(locks)
}

pub(super) struct Lock {
    session: Pipeline<Reply>,
    /// Paths of triggered watches.
    events: broadcast::Receiver<String>,
    parent: String,
    /// Path of this client's child.
    path: String,
}

impl Lock {
    pub(super) async fn acquire(&mut self) -> anyhow::Result<()> {
        let request = create(&format!("{}/lock-", self.parent), EPHEMERAL_SEQUENTIAL);
        self.path = string(
            &mut self
                .session
                .call(request)
                .await?
                .context("the lock has no parent")?,
        )?;
        while let Some(predecessor) = self.predecessor().await? {
            let mut events = self.events.resubscribe();
            let watch = Record::request(GET_DATA, &predecessor).watch(true);
            if self.session.call(watch.frame()).await?.is_some() {
                while events.recv().await.context("the session has ended")? != predecessor {}
            }
        }
        Ok(())
    }

    async fn predecessor(&self) -> anyhow::Result<Option<String>> {
        let request = Record::request(GET_CHILDREN, &self.parent).watch(false);
        let mut reply = self
            .session
            .call(request.frame())
            .await?
            .context("the lock has no parent")?;
        let mut paths = Vec::new();
        for _ in 0..reply.try_get_u32()? {
            paths.push(format!("{}/{}", self.parent, string(&mut reply)?));
        }
        ensure!(paths.contains(&self.path), "{} was deleted", self.path);
        // Sequence numbers have leading zeros, so they sort as text.
        Ok(paths.into_iter().filter(|path| *path < self.path).max())
    }

    pub(super) async fn release(&self) -> anyhow::Result<()> {
        let request = Record::request(DELETE, &self.path).int(ANY_VERSION);
        self.session
            .call(request.frame())
            .await?
            .context("the lock was lost before its release")?;
        Ok(())
    }
}

/// Returns the request for an empty node that is open to all clients.
fn create(path: &str, mode: i32) -> Vec<u8> {
    let node = Record::request(CREATE, path).bytes("");
    node.int(1)
        .int(ALL_PERMISSIONS)
        .bytes("world")
        .bytes("anyone")
        .int(mode)
        .frame()
}

#[derive(Default)]
struct Record(Vec<u8>);

impl Record {
    fn request(operation: i32, path: &str) -> Self {
        Self(Vec::with_capacity(128))
            .int(REQUEST_ID)
            .int(operation)
            .bytes(path)
    }

    fn int(mut self, value: i32) -> Self {
        self.0.put_i32(value);
        self
    }

    fn long(mut self, value: i64) -> Self {
        self.0.put_i64(value);
        self
    }

    fn watch(mut self, watch: bool) -> Self {
        self.0.push(watch.into());
        self
    }

    fn bytes(mut self, value: impl AsRef<[u8]>) -> Self {
        self.0.put_u32(value.as_ref().len() as u32);
        self.0.extend_from_slice(value.as_ref());
        self
    }

    fn frame(self) -> Vec<u8> {
        Self::default().bytes(self.0).0
    }
}

/// The body of a reply. `None` if the node is missing, or if a new node exists already.
type Reply = Option<Bytes>;

/// Removes one complete reply, and publishes the events before it.
fn decode(input: &mut BytesMut, events: &broadcast::Sender<String>) -> anyhow::Result<Option<Reply>> {
    while let Some((&length, rest)) = input.split_first_chunk()
        && let length = u32::from_be_bytes(length) as usize
        && rest.len() >= length
    {
        input.advance(4);
        let mut body = input.split_to(length).freeze();
        let (id, _transaction, error) = (body.try_get_i32()?, body.try_get_i64()?, body.try_get_i32()?);
        match (id, error) {
            (EVENT_ID, _) => {
                let (_kind, _state) = (body.try_get_i32()?, body.try_get_i32()?);
                events.send(string(&mut body)?)?;
            }
            (_, 0) => return Ok(Some(Some(body))),
            (_, NO_NODE | NODE_EXISTS) => return Ok(Some(None)),
            _ => bail!("ZooKeeper answered with the error {error}"),
        }
    }
    Ok(None)
}

fn string(input: &mut Bytes) -> anyhow::Result<String> {
    let length = input.try_get_u32()? as usize;
    ensure!(length <= input.len(), "a reply of ZooKeeper is truncated");
    Ok(str::from_utf8(&input.split_to(length))?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(id: i32, error: i32) -> Record {
        Record::default().int(id).long(7).int(error)
    }

    #[test]
    fn events_are_separated_from_replies() {
        let (sender, mut events) = broadcast::channel(1);
        let event = header(EVENT_ID, 0).int(2).int(3).bytes("/a");
        let (mut input, mut replies) = (BytesMut::new(), Vec::new());
        for byte in [header(1, 0), event, header(1, NO_NODE)]
            .map(Record::frame)
            .concat()
        {
            input.extend([byte]);
            replies.extend(decode(&mut input, &sender).expect("a valid reply"));
        }
        assert_eq!(replies, [Some(Bytes::new()), None]);
        assert_eq!(events.try_recv().as_deref(), Ok("/a"));
    }

    #[test]
    fn errors_and_invalid_replies_are_refused() {
        let (sender, _events) = broadcast::channel(1);
        for reply in [
            header(1, -112),
            Record::default(),
            header(EVENT_ID, 0).long(0).int(9),
        ] {
            assert!(decode(&mut reply.frame()[..].into(), &sender).is_err());
        }
    }
}
