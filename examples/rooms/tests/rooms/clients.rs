//! Tests what one replica does for ordinary clients, and against hostile ones.

use crate::fence::new_database;
use crate::{LIMIT, Replica, Watcher, read, send, send_with, until_ok};
use sqlx::{Connection, PgConnection};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Instant;
use tokio::time::sleep;

/// The lowest limit that the service accepts, which is room for 64 watchers.
const OPEN_FILES: usize = 256;

/// Returns the next event about people, as its name and its data.
fn next_presence(watcher: &mut Watcher) -> String {
    let mut lines = watcher.lines.by_ref().map(Result::unwrap);
    let name = lines.find_map(|line| Some(line.strip_prefix("event: ")?.to_owned()));
    let data = lines.next().unwrap();
    format!("{} {}", name.unwrap(), data.strip_prefix("data: ").unwrap())
}

/// Returns whether the replica accepts another watcher.
fn can_watch(replica: &Replica) -> bool {
    let stream = send(&replica.http, "GET /rooms/quiet/messages");
    let mut lines = BufReader::new(stream).lines();
    lines.any(|line| line.unwrap() == "event: people")
}

/// Returns the value of one of the replica's metrics.
fn metric(replica: &Replica, name: &str) -> u64 {
    let metrics = until_ok(&replica.admin, "GET /metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse().unwrap()
}

#[tokio::test]
async fn person_is_listed_until_their_last_tab_closes() {
    let replica = Replica::alone(&new_database("presence").await, OPEN_FILES);
    let join = |user| Watcher::with_query(&replica.http, "lobby", &format!("?user={user}"));

    let mut ada = join("ada");
    assert_eq!(next_presence(&mut ada), "people []");
    assert_eq!(next_presence(&mut ada), "joined ada");

    let mut first_tab = join("bob");
    assert_eq!(next_presence(&mut first_tab), r#"people ["ada"]"#);
    let mut second_tab = join("bob");
    assert_eq!(next_presence(&mut second_tab), r#"people ["ada","bob"]"#);
    assert_eq!(next_presence(&mut ada), "joined bob");

    drop(first_tab);
    let _cleo = join("cleo");
    assert_eq!(next_presence(&mut ada), "joined cleo");
    drop(second_tab);
    assert_eq!(next_presence(&mut ada), "left bob");
}

#[tokio::test]
async fn stalled_readers_are_limited_and_then_disconnected() {
    let url = new_database("stalled").await;
    let replica = Replica::alone(&url, OPEN_FILES);
    let fill = "insert into rooms values ('full', 0, 0, 4000, 0);
        insert into messages select 'full', n, repeat('x', 4000), 9e12, n from generate_series(1, 4000) n";
    let mut connection = PgConnection::connect(&url).await.unwrap();
    sqlx::raw_sql(fill).execute(&mut connection).await.unwrap();

    // Each reads only the status line, which shows that it has been admitted.
    let began = Instant::now();
    let mut stalled = Vec::new();
    for _ in 0..64 {
        let stream = send_with(&replica.http, "GET /rooms/full/messages", "Last-Event-ID: 0\r\n");
        stream.peek(&mut [0]).unwrap();
        stalled.push(stream);
    }

    // No write can have timed out in the first 10 s.
    assert!(!can_watch(&replica) || began.elapsed().as_secs() >= 10);
    until_ok(&replica.http, "PUT /rooms/other/messages/1");

    while !can_watch(&replica) {
        assert!(began.elapsed() < LIMIT, "the stalled readers stay");
        sleep(LIMIT / 200).await;
    }
}

#[tokio::test]
async fn client_that_never_reads_its_last_response_is_reset() {
    let replica = Replica::alone(&new_database("reset").await, OPEN_FILES);

    // The page fits into the kernel's buffers, so no write times out.
    let stream = send(&replica.http, "GET /");

    let began = Instant::now();
    while stream.take_error().unwrap().is_none() {
        assert!(began.elapsed() < LIMIT, "the connection is not reset");
        sleep(LIMIT / 200).await;
    }
}

#[tokio::test]
async fn metrics_show_that_clients_are_turned_away() {
    let url = new_database("counters").await;
    let replica = Replica::alone(&url, OPEN_FILES);
    let counters = || {
        [
            "rooms_watchers_refused_total",
            "rooms_requests_failed_total",
            "rooms_connection_limit_reached_total",
        ]
        .map(|name| metric(&replica, name))
    };

    let mut watchers = Vec::new();
    for _ in 0..64 {
        let mut watcher = Watcher::new(&replica.http, "lobby");
        assert_eq!(next_presence(&mut watcher), "people []");
        watchers.push(watcher);
    }
    assert_eq!(counters(), [0, 0, 0]);

    assert!(!can_watch(&replica));
    assert_eq!(counters(), [1, 0, 0]);

    let mut connection = PgConnection::connect(&url).await.unwrap();
    let damage = sqlx::raw_sql("drop table rooms");
    damage.execute(&mut connection).await.unwrap();
    assert!(read(send(&replica.http, "POST /rooms/other/visits")).starts_with("HTTP/1.1 503"));
    assert_eq!(counters(), [1, 1, 0]);

    let _idle = Vec::from_iter((0..64).map(|_| TcpStream::connect(&replica.http).unwrap()));
    let began = Instant::now();
    while counters() == [1, 1, 0] {
        assert!(began.elapsed() < LIMIT, "the limit is not reached");
        sleep(LIMIT / 2000).await;
    }
}

#[tokio::test]
async fn public_port_has_no_probes_or_metrics() {
    let replica = Replica::alone(&new_database("ports").await, OPEN_FILES);

    for request in ["GET /live", "GET /ready", "GET /metrics"] {
        until_ok(&replica.admin, request);
        assert!(read(send(&replica.http, request)).starts_with("HTTP/1.1 404"));
    }
}

#[tokio::test]
async fn replica_starts_during_a_long_delete() {
    let url = new_database("long_delete").await;
    let old = Replica::alone(&url, OPEN_FILES);

    let mut connection = PgConnection::connect(&url).await.unwrap();
    let delete = sqlx::raw_sql("begin; delete from messages where due < 0");
    delete.execute(&mut connection).await.unwrap();

    // If the new replica waited for the transaction, its lock request would hold up all writes.
    let impatient = url.replace("long_delete?", "long_delete?options=-c%20lock_timeout%3D5s&");
    let new = Replica::alone(&impatient, OPEN_FILES);
    until_ok(&new.admin, "GET /ready");
    until_ok(&old.http, "PUT /rooms/lobby/messages/1");
}
