//! The recipe of etcd's `concurrency.Mutex` over gRPC.
//!
//! Each client writes a key under a common prefix. The oldest key holds the lock, and each waiter watches its
//! predecessor. The numbers are those of etcd's `rpc.proto`.

use super::pipeline::dial;
use super::protobuf::{Fields, Message};
use super::servers::Status;
use anyhow::{Context as _, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use core::net::SocketAddr;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hyper::{HeaderMap, Request};

/// Length of a lease. It exceeds the longest slice, so it needs no renewal.
const LEASE_SECONDS: u64 = 600;

const KEY: u64 = 1;
const HEADER: u64 = 1;
const HEADER_MEMBER: u64 = 2;
const HEADER_REVISION: u64 = 3;
const STATUS_VERSION: u64 = 2;
const STATUS_LEADER: u64 = 4;
const LEASE_TTL: u64 = 1;
const LEASE_ID: u64 = 2;
const PUT_LEASE: u64 = 3;
const DELETED: u64 = 2;

mod range {
    pub(super) const END: u64 = 2;
    pub(super) const LIMIT: u64 = 3;
    pub(super) const ORDER: u64 = 5;
    pub(super) const ORDER_ASCENDING: u64 = 1;
    pub(super) const ORDER_DESCENDING: u64 = 2;
    pub(super) const TARGET: u64 = 6;
    pub(super) const TARGET_CREATE: u64 = 2;
    pub(super) const MAX_CREATE_REVISION: u64 = 13;
    pub(super) const RESULTS: u64 = 2;
}

mod txn {
    pub(super) const COMPARE: u64 = 1;
    pub(super) const COMPARE_TARGET: u64 = 2;
    pub(super) const COMPARE_TARGET_CREATE: u64 = 1;
    pub(super) const COMPARE_KEY: u64 = 3;
    pub(super) const COMPARE_CREATE_REVISION: u64 = 5;
    pub(super) const SUCCESS: u64 = 2;
    pub(super) const RESPONSES: u64 = 3;
    pub(super) const RANGE: u64 = 1;
    pub(super) const PUT: u64 = 2;
}

mod watch {
    pub(super) const CREATE: u64 = 1;
    pub(super) const START_REVISION: u64 = 3;
    pub(super) const EVENTS: u64 = 11;
}

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let connection = Connection::open(addr).await?;
    let status = connection.call("Maintenance/Status", Message::default()).await?;
    let leader = status.number(STATUS_LEADER)?;
    ensure!(leader != 0, "the server has no leader");
    Ok(Status {
        version: str::from_utf8(&status.bytes(STATUS_VERSION)?)?.into(),
        leads: leader == status.message(HEADER)?.number(HEADER_MEMBER)?,
    })
}

pub(super) async fn locks(addr: SocketAddr, keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    let (connection, mut locks) = (Connection::open(addr).await?, Vec::new());
    for key in keys {
        let grant = Message::default().number(LEASE_TTL, LEASE_SECONDS);
        let lease = connection
            .call("Lease/LeaseGrant", grant)
            .await?
            .number(LEASE_ID)?;
        locks.push(Lock {
            connection: connection.clone(),
            key: format!("{key}/{lease:x}"),
            lease,
            // `0` follows `/` in ASCII.
            queue: with_key(format!("{key}/"))
                .bytes(range::END, format!("{key}0"))
                .number(range::LIMIT, 1)
                .number(range::TARGET, range::TARGET_CREATE),
        });
    }
    Ok(locks)
}

pub(super) struct Lock {
    connection: Connection,
    key: String,
    lease: u64,
    /// Request for one key under the prefix, by age.
    queue: Message,
}

impl Lock {
    pub(super) async fn acquire(&self) -> anyhow::Result<()> {
        let absent = Message::default()
            .number(txn::COMPARE_TARGET, txn::COMPARE_TARGET_CREATE)
            .bytes(txn::COMPARE_KEY, &self.key)
            .number(txn::COMPARE_CREATE_REVISION, 0);
        let put = with_key(&self.key).number(PUT_LEASE, self.lease);
        let oldest = self.queue.clone().number(range::ORDER, range::ORDER_ASCENDING);
        let request = absent
            .within(txn::COMPARE)
            .bytes(txn::SUCCESS, put.within(txn::PUT).0)
            .bytes(txn::SUCCESS, oldest.within(txn::RANGE).0);
        let reply = self.connection.call("KV/Txn", request).await?;
        ensure!(
            reply.number(txn::SUCCESS)? == 1,
            "key {} exists already",
            self.key
        );
        if found_key(&reply.message(txn::RESPONSES)?.message(txn::RANGE)?)? == self.key {
            return Ok(());
        }
        self.await_predecessors(revision(&reply)?).await?;
        let own = self.connection.call("KV/Range", with_key(&self.key)).await?;
        ensure!(found_key(&own)? == self.key, "the lease of a waiter has expired");
        Ok(())
    }

    async fn await_predecessors(&self, created: u64) -> anyhow::Result<()> {
        let newest = self.queue.clone().number(range::ORDER, range::ORDER_DESCENDING);
        let request = newest.number(range::MAX_CREATE_REVISION, created.saturating_sub(1));
        loop {
            let reply = self.connection.call("KV/Range", request.clone()).await?;
            let predecessor = found_key(&reply)?;
            if predecessor.is_empty() {
                return Ok(());
            }
            // etcd serves watches of past revisions only every 100 ms. So this one begins with the next revision.
            let create =
                with_key(predecessor).number(watch::START_REVISION, revision(&reply)?.saturating_add(1));
            let mut stream = self
                .connection
                .stream("Watch/Watch", create.within(watch::CREATE), false)
                .await?;
            while stream
                .next()
                .await?
                .context("etcd ended a watch")?
                .bytes(watch::EVENTS)?
                .is_empty()
            {}
        }
    }

    pub(super) async fn release(&self) -> anyhow::Result<()> {
        let reply = self
            .connection
            .call("KV/DeleteRange", with_key(&self.key))
            .await?;
        ensure!(
            reply.number(DELETED)? == 1,
            "the lock was lost before its release"
        );
        Ok(())
    }
}

fn with_key(key: impl AsRef<[u8]>) -> Message {
    Message::default().bytes(KEY, key)
}

fn found_key(reply: &Fields) -> anyhow::Result<Bytes> {
    reply.message(range::RESULTS)?.bytes(KEY)
}

fn revision(reply: &Fields) -> anyhow::Result<u64> {
    reply.message(HEADER)?.number(HEADER_REVISION)
}

#[derive(Clone)]
struct Connection(SendRequest<Bytes>);

impl Connection {
    async fn open(addr: SocketAddr) -> anyhow::Result<Self> {
        let mut builder = h2::client::Builder::new();
        // Late events of cancelled watches would count against this limit.
        builder.max_local_error_reset_streams(None);
        let (sender, driver) = builder.handshake(dial(addr).await?).await?;
        // The calls report its errors.
        tokio::spawn(driver);
        Ok(Self(sender))
    }

    async fn call(&self, method: &str, request: Message) -> anyhow::Result<Fields> {
        let mut stream = self.stream(method, request, true).await?;
        let reply = stream.next().await?;
        // Dropping an unfinished stream would send a reset.
        while stream.next().await?.is_some() {}
        reply.with_context(|| format!("etcd sent no reply to {method}"))
    }

    async fn stream(&self, method: &str, request: Message, is_last: bool) -> anyhow::Result<Stream> {
        let head = Request::post(format!("http://localhost/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let (response, mut requests) = self.0.clone().ready().await?.send_request(head, false)?;
        // The first byte means: not compressed.
        let mut frame = vec![0];
        frame.put_u32(request.0.len().try_into()?);
        frame.extend(request.0);
        requests.send_data(frame.into(), is_last)?;
        let response = response.await?;
        check_status(response.headers())?;
        Ok(Stream {
            _requests: requests,
            replies: response.into_body(),
            input: BytesMut::new(),
        })
    }
}

/// An open call. Dropping it cancels the call.
struct Stream {
    _requests: SendStream<Bytes>,
    replies: RecvStream,
    input: BytesMut,
}

impl Stream {
    async fn next(&mut self) -> anyhow::Result<Option<Fields>> {
        loop {
            if let Some((&[_, length @ ..], rest)) = self.input.split_first_chunk::<5>()
                && let length = u32::from_be_bytes(length) as usize
                && rest.len() >= length
            {
                self.input.advance(5);
                return Ok(Some(Fields(self.input.split_to(length).freeze())));
            }
            let Some(data) = self.replies.data().await.transpose()? else {
                check_status(&self.replies.trailers().await?.unwrap_or_default())?;
                return Ok(None);
            };
            self.replies.flow_control().release_capacity(data.len())?;
            self.input.extend_from_slice(&data);
        }
    }
}

fn check_status(headers: &HeaderMap) -> anyhow::Result<()> {
    if let Some(status) = headers.get("grpc-status") {
        ensure!(
            status == "0",
            "etcd answered with the error {:?}",
            headers.get("grpc-message").unwrap_or(status)
        );
    }
    Ok(())
}
