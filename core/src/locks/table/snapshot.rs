//! Encoding of the lock table in snapshots.

use super::{Holder, Holding, Lock, Owner, QueuePosition, Record, Request, Table, Waiter};
use crate::base::RaftId;
use crate::locks::codec::metadata;
use crate::locks::key::Key;
use crate::locks::limits::cost;
use crate::locks::numbers::{RequestNumber, Token};
use crate::locks::runs::{RunBatch, Runs};
use crate::wire::{Output, Reader, Wire, put_flags, read_flags, wire};

wire! { struct Record { by, key, token, owner } }
wire! { struct Waiter { owner, request, spec } }

impl Wire for Holder {
    fn put(&self, out: &mut impl Output) {
        (self.owner, self.request).put(out);
        (self.units, self.ttl).put(out);
        put_flags([self.queued, self.revoked], out);
        metadata::put(&self.metadata, out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let (owner, request) = Wire::read(reader)?;
        let (units, ttl) = Wire::read(reader)?;
        let [queued, revoked] = read_flags(reader)?;
        let metadata = metadata::read(reader)?;
        Some(Self {
            owner,
            request,
            units,
            ttl,
            queued,
            revoked,
            metadata,
        })
    }
}

fn put_count(count: usize, out: &mut impl Output) {
    // The size of the table is bounded, far below 2^32.
    u32::try_from(count).unwrap_or(u32::MAX).put(out);
}

/// The records are in ascending order of their keys.
impl Wire for Runs {
    fn put(&self, out: &mut impl Output) {
        self.forgotten().put(out);
        put_count(self.iter().len(), out);
        for (key, record) in self.iter() {
            key.put(out);
            record.put(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let batch = RunBatch {
            forgotten: Wire::read(reader)?,
            records: (0..reader.u32()?)
                .map(|_| Wire::read(reader))
                .collect::<Option<_>>()?,
        };
        if !batch.records.is_sorted_by(|(left, _), (right, _)| left < right) {
            return None;
        }

        let mut runs = Self::default();
        runs.merge(&batch, usize::MAX);
        Some(runs)
    }
}

/// The replicas, locks and requests are in ascending order, so each table has only one encoding.
impl Wire for Table {
    fn put(&self, out: &mut impl Output) {
        self.last_token.put(out);
        self.arrivals.put(out);

        put_count(self.locks.len(), out);
        for (key, lock) in self.locks.iter() {
            key.put(out);
            put_lock(self, lock, out);
        }

        put_count(self.owners.len(), out);
        for (raft_id, owner) in &self.owners {
            raft_id.put(out);
            owner.lowest_open.put(out);

            // Waiting requests are already in the queues.
            let rest = owner.requests.iter().filter_map(|(&id, request)| match request {
                Request::Granted(token) => Some((id, *token)),
                Request::Ended => Some((id, Token::NONE)),
                Request::Waits(..) => None,
            });
            put_count(rest.clone().count(), out);
            for request in rest {
                request.put(out);
            }
        }

        put_count(self.records.len(), out);
        for record in &self.records {
            record.put(out);
        }

        self.runs.put(out);
        self.is_handed_over.put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let mut table = Self {
            last_token: reader.u64()?,
            arrivals: reader.u64()?,
            ..Self::default()
        };

        let mut last_key = None;
        for _ in 0..reader.u32()? {
            let key = Key::read(reader)?;
            if last_key.replace(key.clone()).is_some_and(|last| last >= key) {
                return None;
            }
            let lock = read_lock(reader, &key, &mut table)?;
            table.locks.get_or_insert_with(key, || lock);
        }

        let mut last = None;
        for _ in 0..reader.u32()? {
            let raft_id = RaftId::read(reader)?;
            if last.is_some_and(|last| last >= raft_id) {
                return None;
            }
            last = Some(raft_id);

            // The entry already exists if the replica is waiting in one of the queues.
            read_owner(reader, table.owners.entry(raft_id).or_default())?;
        }

        for _ in 0..reader.u32()? {
            table.records.push_back(Record::read(reader)?);
        }

        table.runs = Wire::read(reader)?;
        table.is_handed_over = Wire::read(reader)?;
        Some(table)
    }
}

/// Writes a lock's capacity, holders and queue.
fn put_lock(table: &Table, lock: &Lock, out: &mut impl Output) {
    lock.capacity.put(out);

    put_count(lock.holders.len(), out);
    for (token, holder) in table.holders_of(lock) {
        token.put(out);
        holder.put(out);
    }

    put_count(lock.queue.len(), out);
    for (place, waiter) in &lock.queue {
        place.arrival.put(out);
        waiter.put(out);
    }
}

/// Reads a replica's granted and ended requests into `owner`.
fn read_owner(reader: &mut Reader<'_>, owner: &mut Owner) -> Option<()> {
    owner.lowest_open = Wire::read(reader)?;

    let mut last = None;
    for _ in 0..reader.u32()? {
        let (id, token) = <(RequestNumber, Token)>::read(reader)?;
        if last.is_some_and(|last| last >= id) {
            return None;
        }
        last = Some(id);

        let request = match token {
            Token::NONE => Request::Ended,
            token => Request::Granted(token),
        };

        // The request must not be in a queue as well.
        let previous = owner.requests.insert(id, request);
        if previous.is_some() {
            return None;
        }
    }

    Some(())
}

/// Reads a lock's holders and queue, and adds them to the table's other indexes.
fn read_lock(reader: &mut Reader<'_>, key: &Key, table: &mut Table) -> Option<Lock> {
    let mut lock = Lock::new(reader.u32()?);

    for _ in 0..reader.u32()? {
        let (token, holder) = <(Token, Holder)>::read(reader)?;
        table.bytes += cost(key, &holder.metadata);

        // Each token must have been granted, appear only once, and be in ascending order within its lock.
        if token.0 > table.last_token
            || table.holders.contains_key(&token)
            || lock.holders.last() >= Some(token)
        {
            return None;
        }

        lock.holders.push(token, holder.units);
        table.holders.insert(
            token,
            Holding {
                key: key.clone(),
                holder,
            },
        );
    }

    for _ in 0..reader.u32()? {
        let (arrival, waiter) = <(u64, Waiter)>::read(reader)?;
        let place = QueuePosition::new(waiter.spec.priority, arrival);
        table.bytes += cost(key, &waiter.spec.metadata);

        // Each waiter must belong to this lock, appear only once, and be in queue order.
        let requests = &mut table.owners.entry(waiter.owner).or_default().requests;
        let previous = requests.insert(waiter.request, Request::Waits(key.clone(), place));
        let last = lock.queue.last_key_value();
        if waiter.spec.key != *key || previous.is_some() || last.is_some_and(|(&last, _)| last >= place) {
            return None;
        }
        lock.queue.insert(place, waiter);
        table.waiting += 1;
    }

    Some(lock)
}
