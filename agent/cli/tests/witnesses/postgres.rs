//! The witness in Postgres: its record, its rights, and what it does to a server in trouble.

use crate::server::Server;
use crate::trouble::Process;
use crate::{
    PATIENCE, RELEASED, behind_proxy, database, doctor, lock_without_tokio, reported_error, run_service,
    run_suite_through, sql, start, variable, without_row,
};
use quorate::Locks;
use quorate_proxy::Admission;
use quorate_witness::{AnyWitness, Error, Witness as _, suite};
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const DELETE: &str = "delete from quorate.quorate_witness";

fn open(url: &str) -> AnyWitness {
    AnyWitness::open(url).unwrap()
}

/// Waits until a query returns this text.
async fn await_sql(url: &str, query: &str, expected: &str) {
    let began = Instant::now();
    while sql(url, query) != expected {
        assert!(began.elapsed() < PATIENCE, "{query}: {}", sql(url, query));
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_passes_suite_at_each_isolation_level() {
    for (name, level, delete) in [
        ("serializable", "serializable", DELETE),
        // The clients then race to create the table.
        ("dropped", "'read committed'", "drop schema quorate cascade"),
    ] {
        let url = database(name, &[&format!("default_transaction_isolation = {level}")]);
        let delete = async || {
            sql(&url, delete);
            Ok(())
        };
        assert_eq!(
            suite::run(|| AnyWitness::open(&url), delete).await,
            Ok(()),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_passes_suite_through_faulty_proxy_and_pgbouncer() {
    let server = Server::start(&[]);
    for url in [server.url("app"), server.start_pgbouncer("app")] {
        let (proxy, url) = behind_proxy(&url);
        let delete = async || {
            sql(&server.url("admin"), DELETE);
            Ok::<_, Error>(())
        };
        run_suite_through(&proxy, &url, delete).await;
        sql(&server.url("admin"), DELETE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_is_a_witness() {
    let url = database("service", &[]);
    run_service(&url, || sql(&url, "select record from quorate.quorate_witness")).await;
    assert!(doctor(&url, &[]).contains("can be read and written"));
}

#[test]
fn row_is_a_witness_without_tokio() {
    let url = database("smol", &[]);
    assert_eq!(smol::block_on(open(&url).swap(None, RELEASED)), Ok(true));
    lock_without_tokio(&url);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_url_chooses_record() {
    let server = Server::start(&[]);
    let url = server.url("app");
    sql(
        &server.url("admin"),
        "create role next login in role app; create schema authorization app; create schema authorization next;
        create schema \"Odd name\" authorization app",
    );

    assert_eq!(open(&url).swap(None, RELEASED).await, Ok(true));
    for same in [
        server.url("next"),
        format!("{url}&options=-c%20search_path%3Dapp"),
    ] {
        assert_eq!(
            open(&same).read().await.unwrap().as_deref(),
            Some(RELEASED),
            "{same}"
        );
    }

    let first = start(&url, "first").await;
    for parameter in ["row=o%27rders", "schema=Odd%20name"] {
        let other = format!("{url}&{parameter}");
        assert_eq!(open(&other).swap(None, RELEASED).await, Ok(true), "{other}");
        let config = crate::config("other")
            .locks(Locks::witness(other))
            .seed(first.local_addr().to_string());
        let node = quorate::start(config).await.unwrap();
        let began = Instant::now();
        while node.status().await.unwrap().quarantined.is_empty() {
            assert!(began.elapsed() < PATIENCE, "{parameter} is not compared");
            sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn first_error_has_all_grants_when_a_restore_has_dropped_the_rights() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let url = server.url("app");
    sql(
        &admin,
        "create schema quorate; create table quorate.quorate_witness (name text primary key, record text not null)",
    );
    let error = reported_error(&url).await;
    let (_, grants) = error.split_once("Run: ").unwrap_or_else(|| panic!("{error}"));
    sql(&admin, grants);
    timeout(PATIENCE, start(&url, "first").await.ready())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_are_reported_before_first_write() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let url = server.url("reader");
    sql(&admin, "create role reader login");
    assert!(doctor(&url, &[]).contains("permission denied to create the table"));

    let first = start(&server.url("app"), "first").await;
    timeout(PATIENCE, first.ready()).await.unwrap().unwrap();

    for right in ["update", "insert"] {
        assert!(
            reported_error(&url).await.contains("permission denied"),
            "{right}"
        );
        assert!(
            doctor(&url, &[]).contains("Run: grant usage on schema"),
            "{right}"
        );
        sql(
            &admin,
            &format!("grant {right} on quorate.quorate_witness to reader"),
        );
    }

    timeout(PATIENCE, start(&url, "second").await.ready())
        .await
        .unwrap()
        .unwrap();
}

/// Returns the statements in the error of a user who must not create the table.
async fn suggested_statements(url: &str, reason: &str) -> String {
    assert!(open(url).swap(None, "first").await.is_err());
    let error = reported_error(url).await;
    assert!(
        error.contains(reason) && doctor(url, &[]).contains(reason),
        "{error}"
    );
    error.split_once("first: ").unwrap().1.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_in_error_let_user_without_rights_work() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let url = server.url("reader");
    sql(&admin, "create role reader login");
    sql(&admin, &suggested_statements(&url, "permission denied").await);
    assert_eq!(open(&url).swap(None, "first").await, Ok(true));
    assert_eq!(open(&url).swap(Some("first"), "second").await, Ok(true));
}

#[tokio::test(flavor = "multi_thread")]
async fn table_is_not_created_when_publication_would_contain_it() {
    let server = Server::start(&["wal_level=logical"]);
    let admin = server.url("admin");
    let url = server.url("app");
    sql(&admin, "create schema quorate authorization app");
    for tables in ["all tables", "tables in schema quorate"] {
        sql(&admin, &format!("create publication shop for {tables}"));
        let statements = suggested_statements(&url, "a publication would include").await;
        assert_eq!(sql(&admin, "select to_regclass('quorate.quorate_witness')"), "");
        sql(&admin, &statements);
        assert!(
            doctor(&url, &[]).contains("publications contain the table"),
            "{tables}"
        );
        sql(
            &admin,
            "drop publication shop; drop table quorate.quorate_witness",
        );
    }
    sql(&admin, "create publication shop for tables in schema public");
    assert_eq!(open(&url).swap(None, "first").await, Ok(true));
}

#[tokio::test(flavor = "multi_thread")]
async fn table_is_outside_of_public_and_other_roles_can_only_read_it() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let url = server.url("app");
    sql(
        &admin,
        "create role visitor login; grant all on schema public to app;
        alter default privileges for role app in schema public grant all on tables to visitor",
    );
    assert_eq!(open(&url).swap(None, RELEASED).await, Ok(true));
    assert_eq!(
        sql(
            &admin,
            "select count(*) from pg_tables where schemaname = 'public'"
        ),
        "0"
    );
    let visitor = open(&server.url("visitor"));
    assert_eq!(visitor.read().await.unwrap().as_deref(), Some(RELEASED));
    assert!(visitor.check().await.is_err() && !doctor(&url, &[]).contains("other roles"));

    let public = format!("{url}&schema=public");
    assert_eq!(open(&public).swap(None, RELEASED).await, Ok(true));
    assert!(doctor(&public, &[]).contains(": visitor. Revoke"));
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_planted_on_search_path_are_never_called() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    // The witness uses these when it connects, plans the table, and reads or writes the row.
    let trap = "language plpgsql as $$ begin raise 'a planted function was called'; end $$";
    sql(
        &admin,
        &format!(
            "create function public.pg_is_in_recovery() returns bool {trap};
            create function public.concat(bool, text, bool, text, bool) returns text {trap};
            create function public.equals(text, text) returns bool {trap};
            create operator public.= (leftarg = text, rightarg = text, function = public.equals);
            alter role app set search_path = public, pg_catalog"
        ),
    );

    for url in [server.url("app"), server.start_pgbouncer("app")] {
        let witness = open(&url);
        assert_eq!(witness.check().await, Ok(()));
        assert_eq!(witness.swap(None, "first").await, Ok(true));
        assert_eq!(witness.swap(Some("first"), "second").await, Ok(true));
        assert_eq!(witness.read().await.unwrap().as_deref(), Some("second"));
        witness.findings().await.unwrap();

        // The pooler's next client gets the same session.
        assert_eq!(sql(&url, "show search_path"), "public, pg_catalog");
        sql(&admin, "drop schema quorate cascade");
    }
}

#[test]
fn read_only_primary_is_not_called_a_standby() {
    let url = database("frozen", &["default_transaction_read_only = on"]);
    assert!(doctor(&url, &[]).contains("is a primary, but is set to read-only"));
}

#[test]
fn table_is_refused_when_it_is_unlogged_or_lacks_its_key() {
    let url = database("handmade", &[]);
    sql(
        &url,
        "create schema quorate; create unlogged table quorate.quorate_witness (name text, record text)",
    );
    assert!(smol::block_on(open(&url).swap(None, "first")).is_err());
    assert!(doctor(&url, &[]).contains("no unique"));
    sql(&url, "alter table quorate.quorate_witness add primary key (name)");
    assert!(doctor(&url, &[]).contains("set logged"));
}

/// Calls a witness as an impatient coordinator does. Returns the most sessions that the server has had for it.
async fn most_sessions(server: &Server, witness: &AnyWitness) -> u32 {
    let (began, mut most) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(14) {
        let renew = async { witness.swap(witness.read().await?.as_deref(), "next").await };
        let result = timeout(Duration::from_millis(500), renew).await;
        assert!(!matches!(result, Ok(Ok(true))), "a write is confirmed");
        let count = sql(
            &server.url("admin"),
            "select count(*) from pg_stat_activity where usename = 'app'",
        );
        most = most.max(count.parse().unwrap());
    }
    most
}

async fn sessions_stay_few(server: &Server, url: &str) {
    let admin = server.url("admin");
    let witness = open(url);
    assert_eq!(witness.swap(None, "first").await, Ok(true));

    for lock in [
        "lock table quorate.quorate_witness",
        "select from quorate.quorate_witness for update",
    ] {
        let script = format!("begin; {lock}; select pg_sleep(1000)");
        let mut psql = Command::new("psql");
        let mut blocker = psql
            .args([&without_row(&admin), "-c", &script])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let sleeps = "from pg_stat_activity where wait_event = 'PgSleep'";
        await_sql(&admin, &format!("select count(*) {sleeps}"), "1").await;

        assert_eq!(most_sessions(server, &witness).await, 2, "{lock}");
        // The writes that were given up end by their limit, so none of them lands later.
        await_sql(
            &admin,
            "select count(*) from pg_stat_activity where wait_event_type = 'Lock'",
            "0",
        )
        .await;

        sql(&admin, &format!("select pg_terminate_backend(pid) {sleeps}"));
        blocker.wait().unwrap();
    }

    server.lose_standby();
    // One commit hangs for good. The other session can be replaced beside it.
    let most = most_sessions(server, &witness).await;
    assert!((2..=3).contains(&most), "{most} sessions without a standby");
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_do_not_pile_up_when_table_row_or_commits_hang() {
    let server = Server::start(&[]);
    sessions_stay_few(&server, &server.url("app")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_do_not_pile_up_behind_pgbouncer_and_keep_their_settings() {
    let server = Server::start(&[]);
    let url = server.start_pgbouncer("app");
    open(&url).check().await.unwrap();
    let changed =
        "select name from pg_settings where source = 'session' and name ~ 'tcp|timeout|commit|messages'";
    assert_eq!(sql(&url, changed), "");
    sessions_stay_few(&server, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_session_pooler_is_named_as_the_likely_cause() {
    let server = Server::start(&[]);
    let url = server.start_pgbouncer_with("app", "pool_mode = session\ndefault_pool_size = 1");

    // A client that has written keeps its connection.
    let occupant = open(&url);
    assert_eq!(occupant.swap(None, RELEASED).await, Ok(true));

    let log = server.folder.path("agent.log");
    let mut agent = Command::new(env!("CARGO_BIN_EXE_quorate"));
    agent.args(["agent", "--bind", "127.0.0.1:0"]);
    agent.env("QUORATE_WITNESS", &url);
    agent.env("QUORATE_INSECURE", "true");
    agent.env("QUORATE_SOCKET", server.folder.path("agent.sock"));
    let _agent = Process(agent.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());

    let cause = "A connection pooler has probably run out of connections";
    assert!(doctor(&url, &[]).contains(cause));
    assert!(open(&url).read().await.unwrap_err().to_string().contains(cause));

    // The witness also logs this itself, because no call fails while an older connection works.
    let is_warning =
        |line: &str| line.contains("new witness connection is not responding") && line.contains(cause);
    let began = Instant::now();
    while !fs::read_to_string(&log).unwrap().lines().any(is_warning) {
        assert!(began.elapsed() < PATIENCE, "no warning");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_is_not_confirmed_when_its_wait_for_standby_is_cancelled() {
    let server = Server::start(&["client_min_messages=error"]);
    let (admin, witness) = (server.url("admin"), open(&server.url("app")));
    assert_eq!(witness.swap(None, "first").await, Ok(true));
    server.lose_standby();
    let swap = tokio::spawn(async move { witness.swap(Some("first"), "second").await });
    let cancel = "select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'";
    await_sql(&admin, cancel, "t").await;
    assert!(
        swap.await
            .unwrap()
            .unwrap_err()
            .to_string()
            .contains("standby was cancelled")
    );
    assert_eq!(open(&admin).read().await.unwrap().as_deref(), Some("second"));
}

#[tokio::test(flavor = "multi_thread")]
async fn server_ends_sessions_that_network_has_cut() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let (proxy, url) = behind_proxy(&server.url("app"));

    // The column shows a setting of the session that writes.
    sql(
        &server.url("app"),
        "create schema quorate; create table quorate.quorate_witness (name text primary key, record text not null,
            keepalive text default current_setting('tcp_keepalives_idle'))",
    );

    let witness = open(&url);
    assert_eq!(witness.swap(None, "first").await, Ok(true));
    assert_eq!(sql(&admin, "select keepalive from quorate.quorate_witness"), "10");

    for _ in 0..2 {
        proxy.freeze();
        assert!(timeout(Duration::from_secs(1), witness.read()).await.is_err());
        assert_eq!(witness.swap(Some("first"), "first").await, Ok(true));
        await_sql(
            &admin,
            "select count(*) from pg_stat_activity where usename = 'app'",
            "1",
        )
        .await;
    }

    assert_eq!(proxy.most_open(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_begins_with_last_primary_when_other_hosts_are_silent_or_read_only() {
    let (primary, standby) = (Server::start(&[]), Server::start(&[]));
    sql(
        &standby.url("admin"),
        "alter role app set default_transaction_read_only = on",
    );
    let [(silent, _), (read_only, _), (good, _)] =
        [&primary, &standby, &primary].map(|it| behind_proxy(&it.url("app")));
    silent.admit_new(Admission::Ignore);
    let hosts = [&silent, &read_only, &good].map(|proxy| proxy.addr().to_string());
    let witness = open(&format!("postgres://app@{}/postgres?row=test", hosts.join(",")));
    assert_eq!(witness.swap(None, "first").await, Ok(true));
    good.reset();
    while witness.read().await.is_err() {}
    assert_eq!([silent, read_only, good].map(|proxy| proxy.accepted()), [1, 1, 2]);
}

/// The handshake takes several round trips, and longer than the limit for a silent host.
#[tokio::test(flavor = "multi_thread")]
async fn connection_is_opened_when_each_step_takes_seconds() {
    let (proxy, url) = behind_proxy(&variable("POSTGRES_URL"));
    proxy.delay(Duration::from_secs(3));
    let witness = open(&url);
    let mut calls = 1;
    while timeout(Duration::from_secs(10), witness.read())
        .await
        .map(Result::unwrap)
        .is_err()
    {
        calls += 1;
        assert!(calls < 10);
    }
    assert!(
        calls > 1 && proxy.accepted() == 1,
        "{calls} calls, {} connections",
        proxy.accepted()
    );
}

/// Postgres has the same code for a table that a trigger misses as for the witness's own.
#[tokio::test(flavor = "multi_thread")]
async fn failing_trigger_is_reported() {
    let url = database("audited", &[]);
    let witness = open(&url);
    let assert_reported = |error: String| {
        assert!(
            error.contains("trigger") && error.contains("\"audit\""),
            "{error}"
        );
    };
    let body = "language plpgsql as $$ begin insert into audit values (1); end $$";
    sql(
        &url,
        &format!(
            "create table audit (n int);
            create function on_row() returns trigger {body};
            create function on_ddl() returns event_trigger {body};
            create event trigger audit on ddl_command_end execute function on_ddl()"
        ),
    );
    assert_reported(doctor(&url, &[]));

    sql(&url, "drop event trigger audit");
    assert_eq!(witness.swap(None, RELEASED).await, Ok(true));

    let table = "quorate.quorate_witness";
    let new_row = url.replace("row=test", "row=new");
    for trigger in [
        format!("trigger audit before insert or update on {table}"),
        format!("constraint trigger audit after insert or update on {table} initially deferred"),
    ] {
        sql(
            &url,
            &format!("create {trigger} for each row execute function on_row()"),
        );
        assert_reported(doctor(&url, &[]));
        assert_reported(doctor(&new_row, &[]));
        assert_reported(
            witness
                .swap(Some(RELEASED), "next")
                .await
                .unwrap_err()
                .to_string(),
        );
        assert_reported(open(&new_row).swap(None, "next").await.unwrap_err().to_string());

        sql(&url, &format!("drop trigger audit on {table}"));
        assert!(doctor(&url, &[]).contains("can be read and written"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_changes_nothing_and_waits_for_no_standby() {
    let server = Server::start(&[]);
    let admin = server.url("admin");
    let witness = open(&server.url("app"));
    let without_record = open(&server.url("app").replace("row=test", "row=it's%20$$%5C"));

    assert_eq!(witness.check().await, Ok(()));
    assert_eq!(sql(&admin, "select to_regnamespace('quorate') is null"), "t");

    assert_eq!(witness.swap(None, "first").await, Ok(true));
    let before = sql(&admin, "table quorate.quorate_witness");
    server.lose_standby();
    for witness in [&witness, &without_record] {
        assert_eq!(timeout(PATIENCE, witness.check()).await, Ok(Ok(())));
    }
    assert_eq!(sql(&admin, "table quorate.quorate_witness"), before);

    // This commit keeps the row locked.
    let writer = open(&server.url("app"));
    let swap = tokio::spawn(async move { writer.swap(Some("first"), "second").await });
    let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
    await_sql(&admin, waiting, "1").await;
    assert_eq!(timeout(PATIENCE, witness.check()).await, Ok(Ok(())));
    swap.abort();
}

/// A deferred trigger runs at the commit, and records the setting that the commit uses.
#[tokio::test(flavor = "multi_thread")]
async fn writes_wait_for_disk_despite_setting_of_database() {
    let url = database("hasty", &["synchronous_commit = off"]);
    sql(
        &url,
        "create schema quorate; create table quorate.quorate_witness (name text primary key, record text not null);
        create table public.commits (setting text);
        create function note() returns trigger language plpgsql as
            $$ begin insert into public.commits values (current_setting('synchronous_commit')); return null; end $$;
        create constraint trigger note after insert or update on quorate.quorate_witness initially deferred
            for each row execute function note();
        insert into quorate.quorate_witness values ('control', 'written by psql');",
    );
    let witness = AnyWitness::open(&url).unwrap();
    assert_eq!(witness.swap(None, "first").await, Ok(true));
    assert_eq!(witness.swap(Some("first"), "second").await, Ok(true));
    assert_eq!(sql(&url, "select setting from commits order by 1"), "off\non\non");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_postgres_are_reported_without_password() {
    let url = variable("POSTGRES_URL");
    // It accepts connections and never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (url, expected) in [
        (
            url.replace(":secret-", ":secret-wrong-"),
            "password authentication failed",
        ),
        (
            url.split("&sslrootcert").next().unwrap().to_owned(),
            "certificate",
        ),
        (
            format!(
                "postgres://me:secret-1@{}/shop?row=test",
                silent.local_addr().unwrap()
            ),
            "answer",
        ),
    ] {
        let error = reported_error(&url).await;
        assert!(error.contains(expected) && !error.contains("secret-"), "{error}");
        assert!(doctor(&url, &[]).contains(expected), "{}", doctor(&url, &[]));
    }
}

#[tokio::test]
async fn error_from_the_server_cannot_forge_a_line() {
    // The server quotes the user's name when it refuses the login.
    let url = format!("{}&user=one%0Atwo%1B%5B2J", variable("POSTGRES_URL"));
    for text in [reported_error(&url).await, doctor(&url, &[])] {
        assert!(text.contains("one") && text.contains("two"), "{text:?}");
        assert!(!text.contains(char::is_control), "{text:?}");
    }
}
