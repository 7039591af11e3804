//! The code of `docs/guide/alarms.md`.

use quorate::messages::HandlerError;
use quorate::{Alarm, AlarmQuery, Cluster, Inbox, WorkError};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::SystemTime;

struct Lot {
    price: u64,
    ends_at: SystemTime,
    is_open: bool,
}

struct Database;

impl Database {
    async fn load(&self, _id: &str, _token: u64) -> io::Result<Lot> {
        Err(io::ErrorKind::NotFound.into())
    }

    async fn save(&self, _lot: &Lot) -> io::Result<()> {
        Ok(())
    }

    async fn begin_attempt(&self, _lot: &Lot, _now: SystemTime) -> io::Result<Attempt> {
        Ok(Attempt::NotDue)
    }

    async fn select(
        &self,
        _after_time: Option<SystemTime>,
        _after_id: Option<String>,
        _until: SystemTime,
    ) -> io::Result<Vec<Row>> {
        Ok(Vec::new())
    }
}

struct Row {
    ends_at: SystemTime,
    id: String,
}

enum Attempt {
    NotDue,
    Number(u32),
    Parked,
}

async fn send_invoice(_lot: &Lot) -> io::Result<()> {
    Ok(())
}

#[derive(Serialize, Deserialize)]
enum Request {
    Bid(u64),
    Wake,
}

async fn auction(
    cluster: &Cluster,
    db: &Database,
    id: String,
    mut inbox: Inbox<Request, u64>,
) -> Result<(), HandlerError> {
    let mut lot = db.load(&id, inbox.lease().token()).await?;

    while let Some((request, reply)) = inbox.next().await {
        // Check the time in every request, because an alarm can be late or stale.
        let is_over = lot.ends_at <= cluster.system_time();

        match request {
            Request::Bid(price) if lot.is_open && !is_over && price > lot.price => {
                lot.price = price;
                db.save(&lot).await?;
            }
            Request::Wake if lot.is_open && is_over => {
                lot.is_open = false;
                db.save(&lot).await?;
            }
            Request::Bid(_) | Request::Wake => {}
        }
        reply.send(lot.price);
    }
    Ok(())
}

async fn own(cluster: &Cluster, db: &Database) -> Result<(), WorkError> {
    let auctions = cluster.topic("auctions").entities();

    let alarms = auctions.alarms(&Request::Wake, |query| open_auctions(db, query));
    let owner = auctions.run(|id, inbox| auction(cluster, db, id, inbox));
    tokio::try_join!(owner, alarms)?;
    Ok(())
}

async fn open_auctions(db: &Database, query: AlarmQuery) -> io::Result<Vec<Alarm>> {
    let after_time = query.after.as_ref().map(|after| after.at);
    let after_id = query.after.map(|after| after.key);
    let rows = db.select(after_time, after_id, query.until).await?;

    let alarms = rows.into_iter().map(|row| Alarm {
        at: row.ends_at,
        key: row.id,
    });
    Ok(alarms.collect())
}

async fn wake(cluster: &Cluster, db: &Database, id: &str, mut lot: Lot) -> Result<(), HandlerError> {
    match db.begin_attempt(&lot, cluster.system_time()).await? {
        Attempt::NotDue => {}
        Attempt::Parked => eprintln!("auction {id} is parked after three attempts"),
        Attempt::Number(number) => {
            if number > 1 {
                eprintln!("auction {id} needs attempt {number}");
            }

            // The attempt is on record now, even if this call kills the process.
            send_invoice(&lot).await?;

            lot.is_open = false;
            db.save(&lot).await?;
        }
    }
    Ok(())
}
