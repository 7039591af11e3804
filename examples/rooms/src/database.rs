//! Stores the rooms in Postgres, behind a fence.
//!
//! Each owner has a higher lease token than the one before, so a former owner cannot load a room again. Each
//! load also increments the row's version, and each save must match that version. A late save from any
//! earlier instance therefore changes nothing.

use quorate::messages::HandlerError;
use quorate::{Alarm, AlarmQuery};
use serde::{Deserialize, Serialize};
use sqlx::FromRow;
use sqlx::postgres::{PgPool, PgPoolOptions};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The maximum number of scheduled messages in one attempt.
pub const MAX_DUE: usize = 1000;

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

#[derive(Clone, Debug, Serialize, Deserialize, FromRow)]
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

/// A scheduled message for which an attempt has just been recorded.
#[derive(FromRow)]
struct Attempt {
    #[sqlx(flatten)]
    message: Message,
    attempts: i32,
    parked: bool,
}

#[derive(Clone, Debug)]
pub struct Database {
    pool: PgPool,
}

impl Database {
    pub async fn connect(url: &str) -> sqlx::Result<Self> {
        let pool = PgPoolOptions::new().max_connections(10).connect(url).await?;

        // A migration runs only once. Even `create index if not exists` would lock its table at every start,
        // and hold up all writes while it waits for a long transaction.
        let mut migrator = sqlx::migrate!();
        // An old replica has to be able to restart after a new one has migrated.
        migrator.set_ignore_missing(true);
        migrator.run(&pool).await?;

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
            return Err("the room has a newer owner".into());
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
                on conflict (room, id) do update set due = excluded.due, number = excluded.number)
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

        room.version = Some(version.ok_or("another instance owns the room")?);
        Ok(())
    }

    /// Returns a room's messages with these ids.
    pub async fn find(&self, room: &Room, ids: &[&str]) -> sqlx::Result<Vec<Message>> {
        sqlx::query_as("select id, text, due, number from messages where room = $1 and id = any($2)")
            .bind(&room.name)
            .bind(ids)
            .fetch_all(&self.pool)
            .await
    }

    /// Records an attempt to publish a room's scheduled messages that are due by `now`, and returns them.
    ///
    /// If the attempt fails, or even kills the process, each message becomes due again 20 to 40 s later. The
    /// random part separates a bad message from those that happened to be in flight with it. A message that has
    /// had three attempts is parked instead of being returned.
    ///
    /// This needs no fence, because a stale instance can do no more than use up one attempt.
    pub async fn begin_attempt(&self, room: &Room, now: i64) -> sqlx::Result<Vec<Message>> {
        let begin = "with waiting as (
                select id, due from messages
                where room = $1 and number is null and not parked and due <= $2
                order by due limit $3 for update),
            begun as (
                update messages set attempts = least(attempts + 1, 3), parked = attempts >= 3,
                    due = $2 + 20000 + (20000 * random())::bigint
                from waiting where room = $1 and messages.id = waiting.id
                returning messages.id, text, waiting.due, number, attempts, parked)
            select * from begun order by due, id";
        let rows: Vec<Attempt> = sqlx::query_as(begin)
            .bind(&room.name)
            .bind(now)
            .bind(MAX_DUE as i64)
            .fetch_all(&self.pool)
            .await?;

        let mut messages = Vec::new();
        for Attempt {
            message,
            attempts,
            parked,
        } in rows
        {
            if parked {
                tracing::error!(
                    id = message.id,
                    "parked a message after three attempts; reset `parked` and `attempts` to retry it"
                );
                continue;
            }

            if attempts > 1 {
                tracing::warn!(id = message.id, attempts, "retrying a scheduled message");
            }
            messages.push(message);
        }
        Ok(messages)
    }

    /// Returns the first `limit` of a room's messages with numbers above `after`, up to and including `last`.
    pub async fn history(&self, room: &str, after: i64, last: i64, limit: i64) -> sqlx::Result<Vec<Message>> {
        let history = "select id, text, due, number from messages
            where room = $1 and number > $2 and number <= $3 order by number limit $4";
        sqlx::query_as(history)
            .bind(room)
            .bind(after)
            .bind(last)
            .bind(limit)
            .fetch_all(&self.pool)
            .await
    }

    /// Returns one page of alarms: the due times of scheduled messages, each with its room.
    pub async fn alarms(&self, query: AlarmQuery) -> sqlx::Result<Vec<Alarm>> {
        let page = "select distinct due, room from messages
            where number is null and not parked and (due, room) > ($1, $2) and due <= $3
            order by due, room limit 1000";

        // The first page starts at a position that sorts before all rows.
        let (after_time, after_room) = match query.after {
            Some(after) => (to_millis(after.at), after.key),
            None => (i64::MIN, String::new()),
        };
        let rows: Vec<(i64, String)> = sqlx::query_as(page)
            .bind(after_time)
            .bind(after_room)
            .bind(to_millis(query.until))
            .fetch_all(&self.pool)
            .await?;

        let alarms = rows.into_iter().map(|(due, room)| Alarm {
            at: UNIX_EPOCH + Duration::from_millis(due as u64),
            key: room,
        });
        Ok(alarms.collect())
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
