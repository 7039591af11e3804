//! The rooms in Postgres, behind a fence.
//!
//! The token of a lease rises from owner to owner, so a former owner cannot load a room again. Each load also raises the
//! version of the row, and each save names that version. So a save that arrives late, from any earlier instance, changes
//! nothing.

use quorate::messages::HandlerError;
use sqlx::postgres::{PgPool, PgPoolOptions, PgQueryResult};

/// The advisory lock keeps replicas that start together from creating the tables twice.
const SCHEMA: &str = "
    select pg_advisory_xact_lock(1);
    create table if not exists rooms (
        name text primary key, token bigint not null, version bigint not null default 0,
        messages bigint not null default 0, visits bigint not null default 0);
    create table if not exists messages (
        room text, number bigint, text text not null, posted timestamptz not null default now(),
        primary key (room, number))";

/// The state of a room in memory.
#[derive(Clone, Debug)]
pub struct Room {
    name: String,
    version: i64,
    pub messages: i64,
    pub visits: i64,
}

#[derive(Debug)]
pub struct Database(PgPool);

impl Database {
    pub async fn connect(url: &str) -> Result<Self, sqlx::Error> {
        let pool = PgPoolOptions::new().max_connections(10).connect(url).await?;
        sqlx::raw_sql(SCHEMA).execute(&pool).await?;
        Ok(Self(pool))
    }

    /// Loads or creates a room, and shuts out all earlier instances.
    pub async fn load(&self, name: String, token: u64) -> Result<Room, HandlerError> {
        let load = "insert into rooms (name, token) values ($1, $2)
            on conflict (name) do update set token = $2, version = rooms.version + 1 where rooms.token <= $2
            returning version, messages, visits";
        let row = sqlx::query_as(load).bind(&name).bind(i64::try_from(token)?);
        let (version, messages, visits) = row
            .fetch_optional(&self.0)
            .await?
            .ok_or("the room has a later owner")?;
        Ok(Room {
            name,
            version,
            messages,
            visits,
        })
    }

    /// Saves the visits of a room.
    pub async fn save(&self, room: &Room) -> Result<(), HandlerError> {
        let save = sqlx::query("update rooms set visits = $3 where name = $1 and version = $2");
        let save = save.bind(&room.name).bind(room.version).bind(room.visits);
        check_fence(&save.execute(&self.0).await?)
    }

    /// Saves a message, which has the number `room.messages`.
    pub async fn post(&self, room: &Room, text: &str) -> Result<(), HandlerError> {
        let post =
            "with room as (update rooms set messages = $3 where name = $1 and version = $2 returning name)
            insert into messages (room, number, text) select name, $3, $4 from room";
        let post = sqlx::query(post).bind(&room.name).bind(room.version);
        check_fence(&post.bind(room.messages).bind(text).execute(&self.0).await?)
    }

    pub async fn delete_old_messages(&self) -> Result<(), sqlx::Error> {
        let delete = sqlx::query("delete from messages where posted < now() - interval '30 days'");
        delete.execute(&self.0).await.map(drop)
    }
}

fn check_fence(result: &PgQueryResult) -> Result<(), HandlerError> {
    match result.rows_affected() {
        0 => Err("a later instance has loaded the room".into()),
        _ => Ok(()),
    }
}
