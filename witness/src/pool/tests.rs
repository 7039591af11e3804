//! Tests the pool against a scripted server, in virtual time.

use super::*;
use std::sync::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

/// How long a node with default settings waits for a call.
const CALL: Duration = Duration::from_secs(10);
const NEVER: u64 = 1_000_000;

#[derive(Default)]
struct Script {
    /// Seconds that an attempt to connect takes, and that a request takes.
    connecting: u64,
    answering: u64,
    /// Seconds that a request takes on the first connection, if that differs.
    slow_first: Option<u64>,
    refuses: bool,
    attempts: usize,
    /// The numbers of the open connections.
    open: Vec<usize>,
    most_open: usize,
}

#[derive(Clone, Default)]
struct Server(Arc<Mutex<Script>>);

impl Server {
    fn start() -> (Self, Pool) {
        let server = Self::default();
        let (pool, worker) = Pool::new(server.clone());
        tokio::spawn(worker);
        (server, pool)
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.0.lock().unwrap()
    }
}

struct Session(Server, usize);

impl Connector for Server {
    type Connection = Session;

    async fn connect(&self, _: Reason) -> Result<Session, Error> {
        let (session, seconds) = {
            let mut script = self.script();
            script.attempts += 1;
            if script.refuses {
                return Err(Error::new("full"));
            }
            let number = script.attempts;
            script.open.push(number);
            script.most_open = script.most_open.max(script.open.len());
            (Session(self.clone(), number), script.connecting)
        };
        sleep(Duration::from_secs(seconds)).await;
        Ok(session)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.script().open.retain(|&number| number != self.1);
    }
}

impl Witness for Session {
    async fn read(&self) -> Result<Option<String>, Error> {
        let slow = self.0.script().slow_first.filter(|_| self.1 == 1);
        let seconds = slow.unwrap_or(self.0.script().answering);
        sleep(Duration::from_secs(seconds)).await;
        Ok(Some(self.1.to_string()))
    }

    async fn swap(&self, _: Option<&str>, _: &str) -> Result<bool, Error> {
        self.read().await.map(|_| true)
    }
}

impl Connection for Session {
    fn is_usable(&self) -> bool {
        true
    }
}

/// Returns the number of the connection that answers a read, or the error.
async fn read(pool: &Pool) -> String {
    match timeout(CALL, pool.read()).await {
        Ok(Ok(number)) => number.unwrap(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "given up".to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn only_writer_keeps_its_connection() {
    let (server, pool) = Server::start();
    assert_eq!(read(&pool).await, "1");
    sleep(MAX_IDLE * 2).await;
    assert!(server.script().open.is_empty());
    assert_eq!(pool.swap(None, "").await, Ok(true));
    server.script().refuses = true;
    for _ in 0..100 {
        sleep(Duration::from_secs(30)).await;
        assert_eq!(pool.swap(None, "").await, Ok(true));
    }
    sleep(MAX_WRITER_IDLE * 2).await;
    assert!(server.script().open.is_empty());
}

#[tokio::test(start_paused = true)]
async fn connection_in_use_is_replaced_when_the_new_connection_has_answered() {
    // Slow connections and answers overlap with the calls.
    for (connecting, answering, most_age) in [(0, 0, 6), (2, 1, 12)] {
        let (server, pool) = Server::start();
        server.script().connecting = connecting;
        server.script().answering = answering;
        let mut last = (String::new(), Instant::now());
        for _ in 0..30 {
            let number = read(&pool).await;
            assert!(number.parse::<usize>().is_ok(), "{number}");
            if number != last.0 {
                last = (number, Instant::now());
            }
            assert!(last.1.elapsed() <= Duration::from_secs(most_age));
            sleep(Duration::from_secs(2)).await;
        }
        assert_eq!(server.script().most_open, 2);
        sleep(MAX_IDLE * 3).await;
        assert!(server.script().open.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_connection_is_replaced_by_a_fast_one() {
    let (server, pool) = Server::start();
    server.script().connecting = 1;
    server.script().slow_first = Some(5);
    let answers = [read(&pool).await, read(&pool).await, read(&pool).await];
    assert_eq!(answers, ["1", "1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn connection_is_replaced_beside_a_request_that_hangs() {
    let (server, pool) = Server::start();
    server.script().slow_first = Some(NEVER);
    assert_eq!(read(&pool).await, "given up");
    for expected in ["2", "2", "2", "3", "3"] {
        assert_eq!(read(&pool).await, expected);
        sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(server.script().most_open, 3);
}

#[tokio::test(start_paused = true)]
async fn attempt_to_connect_outlasts_calls() {
    let (server, pool) = Server::start();
    server.script().connecting = 25;
    let answers = [read(&pool).await, read(&pool).await, read(&pool).await];
    assert_eq!(answers, ["given up", "given up", "1"]);
}

#[tokio::test(start_paused = true)]
async fn connection_is_used_again_when_its_answer_comes_late() {
    let (server, pool) = Server::start();
    server.script().answering = 12;
    assert_eq!(read(&pool).await, "given up");
    server.script().answering = 0;
    server.script().refuses = true;
    assert_eq!(read(&pool).await, "full");
    sleep(Duration::from_secs(3)).await;
    assert_eq!(read(&pool).await, "1");
}

#[tokio::test(start_paused = true)]
async fn oldest_request_stays_and_second_connection_is_replaced_when_no_answers_come() {
    let (server, pool) = Server::start();
    server.script().answering = NEVER;
    for _ in 0..60 {
        // A node with the lowest `max_ttl` gives up after a second.
        assert!(timeout(Duration::from_secs(1), pool.read()).await.is_err());
    }
    assert!(server.script().attempts <= 2 + 60 / STALLED.as_secs() as usize);
    server.script().answering = 0;
    let number: usize = read(&pool).await.parse().unwrap();
    let script = server.script();
    assert_eq!((&script.open[..], script.most_open), (&[1, number][..], 2));
}

#[tokio::test(start_paused = true)]
async fn connections_close_when_pool_is_dropped() {
    let (server, pool) = Server::start();
    server.script().answering = NEVER;
    assert_eq!(read(&pool).await, "given up");
    drop(pool);
    sleep(Duration::from_millis(1)).await;
    assert!(server.script().open.is_empty());
}
