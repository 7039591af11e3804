//! Stores the rooms in Postgres, behind a fence.
//!
//! Each owner has a higher lease token than the one before, so a former owner cannot load a room again. Each
//! load also increments the row's version, and each save must match that version. A late save from any
//! earlier instance therefore changes nothing.

use quorate::messages::HandlerError;
use serde::{Deserialize, Serialize};
use sqlx::postgres::{PgPool, PgPoolOptions};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The tables. The advisory lock keeps replicas that start at the same time from creating them twice.
const SCHEMA: &str = "
    select pg_advisory_xact_lock(1);
    create table if not exists rooms (
        name text primary key, token bigint not null, version bigint not null,
        messages bigint not null, visits bigint not null);
    create table if not exists messages (
        room text, id text, text text not null, due bigint not null, number bigint,
        primary key (room, id), unique (room, number));
    create index if not exists alarms on messages (due, room) where number is null";

/// A room's in-memory state.
#[derive(Clone, Debug, Default)]
pub struct Room {
    name: String,
    token: i64,
    /// `None` while the room has no row.
    version: Option<i64>,
    pub messages: i64,
    pub visits: i64,
}

impl Room {
    pub fn exists(&self) -> bool {
        self.version.is_some()
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Message {
    /// An id that the client chooses, and reuses when it retries its request.
    pub id: String,
    pub text: String,
    /// When the message appears, in milliseconds since 1970.
    pub due: i64,
    /// The message's position in the room, counting from 1. `None` until it appears.
    pub number: Option<i64>,
}

pub fn to_millis(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

/// Converts rows of `id, text, due, number`.
fn to_messages(rows: Vec<(String, String, i64, Option<i64>)>) -> Vec<Message> {
    let to_message = |(id, text, due, number)| Message {
        id,
        text,
        due,
        number,
    };
    rows.into_iter().map(to_message).collect()
}

#[derive(Clone, Debug)]
pub struct Database {
    pool: PgPool,
}

impl Database {
    pub async fn connect(url: &str) -> sqlx::Result<Self> {
        let pool = PgPoolOptions::new().max_connections(10).connect(url).await?;
        sqlx::raw_sql(SCHEMA).execute(&pool).await?;
        Ok(Self { pool })
    }

    /// Loads a room, and fences off all earlier instances. Writes nothing if the room does not exist.
    pub async fn load(&self, name: String, token: u64) -> Result<Room, HandlerError> {
        let load = "update rooms set token = greatest(token, $2), version = version + (token <= $2)::int
            where name = $1 returning token, version, messages, visits";
        let token = i64::try_from(token)?;
        let row = sqlx::query_as(load)
            .bind(&name)
            .bind(token)
            .fetch_optional(&self.pool)
            .await?;

        // A room without a row is empty, and has no version yet.
        let (highest, version, messages, visits) = row.unwrap_or((token, None, 0, 0));
        if highest > token {
            return Err("the room has a later owner".into());
        }

        Ok(Room {
            name,
            token,
            version,
            messages,
            visits,
        })
    }

    /// Saves a room, and adds or numbers some of its messages, in one transaction.
    pub async fn save(&self, room: &mut Room, messages: &[Message]) -> Result<(), HandlerError> {
        // A room without a row has no fence, and its version `$2` is null. If another instance has created
        // the row in the meantime, null matches no version, and nothing changes.
        let save = "with room as (
                insert into rooms (name, token, version, messages, visits) values ($1, $3, 0, $4, $5)
                on conflict (name) do update set messages = $4, visits = $5 where rooms.version = $2
                returning version),
            saved as (
                insert into messages (room, id, text, due, number)
                select $1, new.* from room, unnest($6, $7, $8, $9) as new
                on conflict (room, id) do update set number = excluded.number)
            select version from room";

        // `unnest` takes one array for each column.
        let ids: Vec<&str> = messages.iter().map(|message| message.id.as_str()).collect();
        let texts: Vec<&str> = messages.iter().map(|message| message.text.as_str()).collect();
        let due_times: Vec<i64> = messages.iter().map(|message| message.due).collect();
        let numbers: Vec<Option<i64>> = messages.iter().map(|message| message.number).collect();

        let version: Option<i64> = sqlx::query_scalar(save)
            .bind(&room.name)
            .bind(room.version)
            .bind(room.token)
            .bind(room.messages)
            .bind(room.visits)
            .bind(ids)
            .bind(texts)
            .bind(due_times)
            .bind(numbers)
            .fetch_optional(&self.pool)
            .await?;

        room.version = Some(version.ok_or("another instance has the room")?);
        Ok(())
    }

    /// Returns a room's messages with these ids, along with its earliest scheduled messages that are due by
    /// `now`.
    pub async fn find(&self, room: &Room, ids: &[&str], now: i64) -> sqlx::Result<Vec<Message>> {
        let find = "select id, text, due, number from messages where room = $1 and id = any($2)
            union (select id, text, due, number from messages
                where room = $1 and number is null and due <= $3 order by due limit 1000)
            order by due, id";
        let rows = sqlx::query_as(find)
            .bind(&room.name)
            .bind(ids)
            .bind(now)
            .fetch_all(&self.pool)
            .await?;
        Ok(to_messages(rows))
    }

    /// Returns a room's messages with numbers above `after`, up to and including `last`.
    pub async fn history(&self, room: &str, after: i64, last: i64) -> sqlx::Result<Vec<Message>> {
        let history = "select id, text, due, number from messages
            where room = $1 and number > $2 and number <= $3 order by number";
        let rows = sqlx::query_as(history)
            .bind(room)
            .bind(after)
            .bind(last)
            .fetch_all(&self.pool)
            .await?;
        Ok(to_messages(rows))
    }

    /// Returns one page of alarms: the due times of scheduled messages, each with its room.
    pub async fn alarms(
        &self,
        after: (SystemTime, String),
        until: SystemTime,
    ) -> sqlx::Result<Vec<(SystemTime, String)>> {
        let page = "select distinct due, room from messages
            where number is null and (due, room) > ($1, $2) and due <= $3 order by due, room limit 1000";
        let (after_time, after_room) = after;
        let rows = sqlx::query_as(page)
            .bind(to_millis(after_time))
            .bind(after_room)
            .bind(to_millis(until))
            .fetch_all(&self.pool)
            .await?;

        let to_alarm = |(due, room): (i64, String)| (UNIX_EPOCH + Duration::from_millis(due as u64), room);
        Ok(rows.into_iter().map(to_alarm).collect())
    }

    /// Deletes the messages that appeared before `time`.
    pub async fn delete_messages_before(&self, time: SystemTime) -> sqlx::Result<()> {
        sqlx::query("delete from messages where number is not null and due < $1")
            .bind(to_millis(time))
            .execute(&self.pool)
            .await?;
        Ok(())
    }
}
