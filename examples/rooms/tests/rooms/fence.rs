//! Tests the fence against a real Postgres.

use crate::database::Database;
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use std::time::Duration;

/// Creates an empty database on the server of `.ci/witnesses`, and returns its URL.
pub async fn new_database(name: &str) -> String {
    let url = std::env::var("POSTGRES_URL").expect("run this test under .ci/witnesses");
    let mut server = PgConnection::connect(&url).await.unwrap();
    let create = sqlx::raw_sql(AssertSqlSafe(format!("create database {name}")));
    create.execute(&mut server).await.unwrap();
    url.replace("/postgres?row=test&", &format!("/{name}?"))
}

#[tokio::test]
async fn save_of_dropped_instance_changes_nothing_when_it_lands_late() {
    let url = new_database("late_save").await;
    let db = Database::connect(&url).await.unwrap();
    let mut first = db.load("lobby".into(), 7).await.unwrap();
    db.save(&mut first, &[]).await.unwrap();

    // The server delays the save of 13 visits before it touches the row, until this session ends.
    let mut gate = PgConnection::connect(&url).await.unwrap();
    let delay = "select pg_advisory_lock(2);
        create function delay() returns trigger language plpgsql as $$ begin
            if current_query() like 'with room as%' and pg_try_advisory_lock(3) then
                perform pg_advisory_xact_lock(2);
            end if;
            return null;
        end $$;
        create trigger delay before insert on rooms for each statement execute function delay()";
    sqlx::raw_sql(delay).execute(&mut gate).await.unwrap();

    let mut watcher = PgConnection::connect(&url).await.unwrap();
    let mut count = async |query: &'static str, expected: i64| {
        while sqlx::query_scalar::<_, i64>(query)
            .fetch_one(&mut watcher)
            .await
            .unwrap()
            != expected
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let saves = "select count(*) from pg_stat_activity
        where datname = 'late_save' and state = 'active' and query like 'with room as%'";

    let mut dropped = db.load("lobby".into(), 7).await.unwrap();
    dropped.visits = 13;
    tokio::select! {
        result = db.save(&mut dropped, &[]) => panic!("the save was not delayed: {result:?}"),
        () = count("select count(*) from pg_locks where locktype = 'advisory' and objid = 2 and not granted", 1) => {}
    }

    // The next instance is on the same owner, so it has the same token.
    let mut next = db.load("lobby".into(), 7).await.unwrap();
    next.visits = 1;
    db.save(&mut next, &[]).await.unwrap();

    gate.close().await.unwrap();
    count(saves, 0).await;

    assert_eq!(db.load("lobby".into(), 8).await.unwrap().visits, 1);
    assert!(db.save(&mut next, &[]).await.is_err());
    assert!(db.load("lobby".into(), 7).await.is_err());
}

#[tokio::test]
async fn only_one_instance_creates_a_room_when_both_have_found_no_row() {
    let db = Database::connect(&new_database("no_row").await).await.unwrap();
    let mut earlier = db.load("lobby".into(), 7).await.unwrap();
    let mut later = db.load("lobby".into(), 8).await.unwrap();
    assert!(!later.exists());
    later.visits = 2;
    db.save(&mut later, &[]).await.unwrap();
    assert!(db.save(&mut earlier, &[]).await.is_err());
    assert_eq!(db.load("lobby".into(), 8).await.unwrap().visits, 2);
}
