//! What the Postgres witness shows after a failover, a restart or a restore, and what happens to locks.

use crate::server::Server;
use crate::{MAX_TTL, PATIENCE, RELEASED, doctor, run, sql, start, without_row};
use quorate_witness::{AnyWitness, Witness as _};
use std::time::Instant;
use tokio::time::sleep;

/// Makes the server refuse its timeline to everyone but `admin`, as some managed databases do.
const HIDE_TIMELINE: &str = "revoke execute on function pg_control_system() from public";
const REVEAL_TIMELINE: &str = "grant execute on function pg_control_system() to public";

fn open(url: &str) -> AnyWitness {
    AnyWitness::open(url).unwrap()
}

async fn read(url: &str) -> String {
    open(url).read().await.unwrap().expect("there is a record")
}

/// Checks that the witness shows `record` with a mark, and returns that text.
async fn read_marked(url: &str, record: &str) -> String {
    let text = read(url).await;
    let (_, last_word) = text.rsplit_once(' ').unwrap_or_default();
    assert!(text.starts_with(&format!("{record} ")), "{text}");
    assert!(last_word.starts_with("moved="), "{text}");
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_marks_record_until_next_write() {
    for setup in [REVEAL_TIMELINE, HIDE_TIMELINE] {
        let primary = Server::start(&[]);
        sql(&primary.url("admin"), setup);
        assert_eq!(open(&primary.url("app")).swap(None, "first").await, Ok(true));

        // Both standbys get the same timeline.
        let standby = primary.start_standby();
        let sibling = primary.start_standby();
        standby.promote();
        sibling.promote();

        let url = standby.start_pgbouncer("app");
        let marked = read_marked(&url, "first").await;
        let marked_by_sibling = read_marked(&sibling.url("app"), "first").await;

        // Writes that were meant for another server must not land.
        let witness = open(&url);
        assert_eq!(witness.swap(Some("first"), "late").await, Ok(false));
        assert_eq!(witness.swap(Some(&marked_by_sibling), "late").await, Ok(false));

        assert_eq!(witness.swap(Some(&marked), "second").await, Ok(true));
        assert_eq!(read(&url).await, "second");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_marks_record_in_use_only_if_timeline_is_hidden() {
    let server = Server::start(&[]);
    let admin = server.socket_url("admin");
    let url = server.socket_url("app");
    assert_eq!(open(&url).swap(None, "first").await, Ok(true));

    server.restart();
    assert_eq!(read(&url).await, "first");
    assert!(doctor(&url, &[]).contains("detected by the server's timeline"));

    sql(&admin, HIDE_TIMELINE);
    let marked = read_marked(&url, "first").await;
    assert_eq!(open(&url).swap(Some(&marked), "second").await, Ok(true));
    assert_eq!(read(&url).await, "second");

    server.restart();
    read_marked(&url, "second").await;
    assert!(doctor(&url, &[]).contains("every restart counts as one"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_marks_each_record_that_would_shorten_the_wait() {
    let server = Server::start(&[]);
    let url = |row: &str| {
        server
            .socket_url("app")
            .replace("row=test", &format!("row={row}"))
    };
    let record = |group: &str, hold: u32| {
        format!("quorate/1 group={group} term=1 write=1 hold_ms={hold} ceiling=1 leader=hold_ms=0 number=2")
    };
    let in_use = record("01.0/1", 30_000);
    let vacant = [("released", record("01.0/1", 0)), ("waited", record("none", 900))];

    assert_eq!(open(&url("in-use")).swap(None, &in_use).await, Ok(true));
    for (row, record) in &vacant {
        assert_eq!(open(&url(row)).swap(None, record).await, Ok(true));
        assert_eq!(read(&url(row)).await, *record);
    }

    server.restart();
    assert_eq!(read(&url("in-use")).await, in_use);
    let mut earlier_marks = Vec::new();
    for (row, record) in &vacant {
        earlier_marks.push(read_marked(&url(row), record).await);
    }

    // Each start may be a restore, so no text from before it allows a write.
    server.restart();
    for ((row, record), earlier_mark) in vacant.iter().zip(earlier_marks) {
        let witness = open(&url(row));
        assert_eq!(witness.swap(Some(record), "late").await, Ok(false));
        assert_eq!(witness.swap(Some(&earlier_mark), "late").await, Ok(false));

        let marked = read_marked(&url(row), record).await;
        assert_eq!(witness.swap(Some(&marked), record).await, Ok(true));
        assert_eq!(read(&url(row)).await, *record);
    }
}

/// The first replica can't reach the restored server, and the two never hear of each other.
#[tokio::test(flavor = "multi_thread")]
async fn lock_has_one_holder_when_snapshot_brings_back_a_release() {
    let server = Server::start(&[]);
    let url = server.socket_url("app");
    assert_eq!(open(&url).swap(None, RELEASED).await, Ok(true));
    let stopped = start(&url, "stopped").await;
    drop(stopped.lock("job").wait(PATIENCE).await.unwrap());
    stopped.shutdown().await;
    assert!(read(&url).await.contains(" hold_ms=0 "));

    // The snapshot lacks this role.
    server.take_snapshot();
    sql(&server.socket_url("admin"), "create role later login in role app");
    let first = start(&server.socket_url("later"), "first").await;
    let earlier = first.lock("job").wait(PATIENCE).await.unwrap();

    server.restore_snapshot();
    let restored_at = Instant::now();
    let second = start(&url, "second").await;
    let later = second.lock("job").wait(PATIENCE).await.unwrap();

    assert!(!earlier.is_held(), "the lock has two holders");
    assert!(restored_at.elapsed() >= MAX_TTL && later.token() > earlier.token());
}

/// With a mark, the coordinator would have to give up its group once its last write has run out.
#[tokio::test(flavor = "multi_thread")]
async fn running_cluster_keeps_its_group_through_a_restart_that_outlasts_its_leases() {
    let server = Server::start(&[]);
    let url = server.socket_url("app");
    let group = async || read(&url).await.split(' ').nth(1).unwrap().to_owned();
    assert_eq!(open(&url).swap(None, RELEASED).await, Ok(true));
    let node = start(&url, "first").await;
    let guard = node.lock("job").wait(PATIENCE).await.unwrap();
    let before = group().await;

    server.restart_after(|| std::thread::sleep(MAX_TTL));
    assert!(!guard.is_held());
    drop(guard);

    let _guard = node.lock("job").wait(PATIENCE).await.unwrap();
    assert_eq!(group().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_agree_on_record_while_privileges_differ_or_change() {
    let server = Server::start(&[]);
    let app = open(&server.start_pgbouncer("app"));
    let admin = open(&server.url("admin"));
    assert_eq!(app.swap(None, "first").await, Ok(true));

    sql(&server.url("admin"), HIDE_TIMELINE);
    assert_eq!(app.swap(Some("first"), "second").await, Ok(true));
    assert_eq!(admin.swap(Some("second"), "third").await, Ok(true));
    assert_eq!(app.swap(Some("third"), "fourth").await, Ok(true));

    sql(&server.url("admin"), REVEAL_TIMELINE);
    assert_eq!(app.swap(Some("fourth"), "fifth").await, Ok(true));
}

/// Only a pooler can lead an open connection to a standby.
#[tokio::test(flavor = "multi_thread")]
async fn standby_fails_every_call() {
    for setup in [REVEAL_TIMELINE, HIDE_TIMELINE] {
        let server = Server::start(&[]);
        sql(&server.url("admin"), setup);
        let url = server.start_pgbouncer("app");

        // A client that has written keeps its connection.
        let [reader, writer, without_record] =
            ["a", "b", "c"].map(|row| open(&url.replace("row=test", &format!("row={row}"))));
        for witness in [&reader, &writer, &without_record] {
            assert_eq!(witness.swap(None, "first").await, Ok(true));
        }
        sql(&url, "delete from quorate.quorate_witness where name = 'c'");

        server.demote();
        let errors = [
            reader.read().await.unwrap_err(),
            writer.swap(Some("first"), "second").await.unwrap_err(),
            without_record.read().await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.to_string().contains("read-only standby"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_dump_is_marked() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let url = server.url("app");
    assert_eq!(open(&url).swap(None, "first").await, Ok(true));

    let mut pg_dump = server.folder.command("pg_dump");
    let dump = run(pg_dump.args(["--clean", &without_row(&admin)]), "");
    assert_eq!(open(&url).swap(Some("first"), "second").await, Ok(true));

    sql(&admin, &dump);
    read_marked(&url, "first").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_last_word_of_row_counts_as_stamp() {
    let server = Server::start(&[]);
    let url = server.url("app");
    let witness = open(&url);

    let mut old = None;
    for record in ["leader=origin=1/2/3", "a origin=1/2/3 b", "a origin=1/2/3", ""] {
        assert_eq!(witness.swap(old, record).await, Ok(true), "{record}");
        assert_eq!(read(&url).await, record);
        old = Some(record);
    }

    // A row that was written by hand has no stamp.
    let by_hand = format!("{RELEASED}origin=1/2/3");
    sql(
        &url,
        &format!("update quorate.quorate_witness set record = '{by_hand}'"),
    );
    assert_eq!(read(&url).await, by_hand);
    assert_eq!(witness.swap(Some(&by_hand), "next").await, Ok(true));
}

/// Each replica can reach only one of the servers, and they never hear of each other.
async fn lose_takeover(setup: &str) {
    let primary = Server::start(&[]);
    sql(&primary.url("admin"), setup);
    assert_eq!(open(&primary.url("app")).swap(None, RELEASED).await, Ok(true));

    // The standby's record goes on saying that nobody holds a lock.
    let standby = primary.start_standby();
    let first = start(&primary.socket_url("app"), "first").await;
    let earlier = first.lock("job").wait(PATIENCE).await.unwrap();

    primary.stop();
    standby.promote();
    let second = start(&standby.socket_url("app"), "second").await;
    let later = second.lock("job").wait(PATIENCE).await.unwrap();

    assert!(!earlier.is_held(), "the lock has two holders");
    assert!(later.token() > earlier.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_has_one_holder_when_failover_loses_takeover() {
    lose_takeover(REVEAL_TIMELINE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_has_one_holder_when_failover_loses_takeover_and_timeline_is_hidden() {
    lose_takeover(HIDE_TIMELINE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_keep_their_locks_through_failover() {
    let primary = Server::start(&[]);
    let rows = [1, 2, 3].map(|size| (size, format!("row=size-{size}")));
    for (_, row) in &rows {
        let witness = open(&primary.url("app").replace("row=test", row));
        assert_eq!(witness.swap(None, RELEASED).await, Ok(true));
    }

    // The standby misses every write of the clusters.
    let standby = primary.start_standby();
    let hosts = format!("{},{}", primary.folder.path(""), standby.folder.path(""));
    let ports = format!("{},{}", primary.port, standby.port);

    let mut guards = Vec::new();
    for (size, row) in &rows {
        let url = format!("postgres://app@/postgres?{row}&host={hosts}&port={ports}");
        for number in 0..*size {
            let name = format!("{number}-of-{size}");
            let node = start(&url, &name).await;
            guards.push(node.lock(name).wait(PATIENCE).await.unwrap());
        }
    }

    primary.stop();
    standby.promote();

    // No lease could last this long without a write to the new primary.
    sleep(MAX_TTL).await;
    for guard in guards {
        assert!(guard.is_held(), "{}", guard.key());
    }
}
