//! The tests that every witness has to pass. They work with any executor.
//!
//! ```no_run
//! # use quorate_witness::{Error, File, suite};
//! # async fn example() -> Result<(), Error> {
//! let delete = async || std::fs::remove_file("/tmp/record").map_err(Error::new);
//! suite::run(|| File::new("/tmp/record"), delete).await
//! # }
//! ```

use crate::{Error, Witness};
use futures_util::future::join_all;

/// Number of clients that write at the same time.
const CLIENTS: usize = 8;
/// Number of races for an existing record after each deletion, and number of deletions.
const RACES: usize = 5;
/// Maximum length of a record, in bytes.
const MAX_LEN: usize = 8192;

/// Tests a witness that has no record and no other users.
///
/// It checks that exactly one of many concurrent swaps succeeds, even after a deletion, and that a swap from
/// an outdated record never does.
///
/// `connect` creates another client for the same record, as each replica would. `delete` removes the record,
/// as an operator might. The test leaves no record behind. It cannot show that a confirmed write survives a
/// crash of the witness.
///
/// # Errors
/// The first rule that the witness breaks, or the first error from a call.
///
/// # Cancel safety
/// If the future is dropped, a record may remain.
pub async fn run<W: Witness>(
    connect: impl Fn() -> Result<W, Error>,
    delete: impl AsyncFn() -> Result<(), Error>,
) -> Result<(), Error> {
    let clients = (0..CLIENTS).map(|_| connect()).collect::<Result<Vec<W>, _>>()?;
    clients[0].check().await?;
    ensure(
        clients[0].read().await?.is_none(),
        "the witness was not empty before the test, or `check` created a record",
    )?;

    let mut deleted: Option<String> = None;
    for life in 0..RACES {
        // Race to create the record. Once it exists, swaps from any earlier state must fail.
        let mut record = race(&clients, None, &format!("first-{life}")).await?;
        refuse_all(
            &clients,
            None,
            "a swap that expected no record replaced an existing one",
        )
        .await?;
        if let Some(deleted) = &deleted {
            refuse_all(
                &clients,
                Some(deleted),
                "a swap that expected a deleted record replaced a newer one",
            )
            .await?;
        }

        for round in 0..RACES {
            let next = race(&clients, Some(&record), &format!("later-{life}-{round}")).await?;
            refuse_all(
                &clients,
                Some(&record),
                "a swap that expected a stale record succeeded",
            )
            .await?;
            record = next;
        }
        clients[0].check().await?;

        // A client that has never read the record can replace it too, even with one of maximum length.
        let last = format!("{:x<MAX_LEN$}", format!("quorate/1 last={life} leader='\"\\%"));
        ensure(
            connect()?.swap(Some(&record), &last).await?,
            "a new client failed to replace the record",
        )?;
        await_record(&clients[0], &last).await?;

        // Let every client see the record before it is deleted, in case clients cache it.
        for client in &clients {
            client.read().await?;
        }
        delete().await?;
        refuse_all(&clients, Some(&last), "a swap restored a deleted record").await?;
        deleted = Some(last);
    }
    Ok(())
}

/// Has all clients try to replace `old` at once. Returns the sole winner's record.
async fn race<W: Witness>(clients: &[W], old: Option<&str>, name: &str) -> Result<String, Error> {
    let records: Vec<String> = (0..clients.len())
        .map(|client| format!("quorate/1 {name} client={client}"))
        .collect();
    let swaps = clients
        .iter()
        .zip(&records)
        .map(|(client, new)| client.swap(old, new));

    let mut winners = Vec::new();
    for (record, result) in records.iter().zip(join_all(swaps).await) {
        if result? {
            winners.push(record);
        }
    }
    let [winner] = winners[..] else {
        return Err(Error::new(format_args!(
            "{} of {CLIENTS} concurrent swaps succeeded",
            winners.len()
        )));
    };

    await_record(&clients[0], winner).await?;
    Ok(winner.clone())
}

/// Waits until a read returns `record`. Reads may be stale, but a witness is useless if they stay that way.
async fn await_record(client: &impl Witness, record: &str) -> Result<(), Error> {
    for _ in 0..100 {
        if client.read().await?.as_deref() == Some(record) {
            return Ok(());
        }
    }
    Err(Error::new(
        "a successful swap was still not visible after 100 reads",
    ))
}

/// Checks that no client can swap from `old`, and fails with the message `otherwise` if one can.
async fn refuse_all<W: Witness>(clients: &[W], old: Option<&str>, otherwise: &str) -> Result<(), Error> {
    for client in clients {
        ensure(
            !client.swap(old, "quorate/1 must-not-be-stored").await?,
            otherwise,
        )?;
    }
    Ok(())
}

fn ensure(condition: bool, otherwise: &str) -> Result<(), Error> {
    if condition {
        Ok(())
    } else {
        Err(Error::new(otherwise))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, yield_now};
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Copy, PartialEq)]
    enum Flaw {
        None,
        NotAtomic,
        RecreatesDeleted,
    }

    #[derive(Clone)]
    struct Memory(Arc<Mutex<Option<String>>>, Flaw);

    impl Witness for Memory {
        async fn read(&self) -> Result<Option<String>, Error> {
            Ok(self.0.lock().unwrap().clone())
        }

        async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
            let record = self.read().await?;
            if self.1 == Flaw::NotAtomic {
                yield_now().await;
            }
            let matches = record.as_deref() == old || (self.1 == Flaw::RecreatesDeleted && record.is_none());
            if matches {
                *self.0.lock().unwrap() = Some(new.to_owned());
            }
            Ok(matches)
        }

        async fn check(&self) -> Result<(), Error> {
            Ok(())
        }
    }

    #[test]
    fn suite_finds_flaws() {
        for (flaw, expected) in [
            (Flaw::None, Ok(())),
            (
                Flaw::NotAtomic,
                Err(Error::new("8 of 8 concurrent swaps succeeded")),
            ),
            (
                Flaw::RecreatesDeleted,
                Err(Error::new("a swap restored a deleted record")),
            ),
        ] {
            let memory = Memory(Arc::default(), flaw);
            let delete = async || {
                *memory.0.lock().unwrap() = None;
                Ok(())
            };
            assert_eq!(block_on(run(|| Ok(memory.clone()), delete)), expected);
        }
    }
}
