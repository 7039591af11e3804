//! Three replicas cache a database row. One of them is paused while another one writes.
//!
//!     cargo run -p cache
//!
//! ```text
//! replica 3 reads "draft" 1000 times; database queries so far: 1
//! replica 3 is paused, and replica 1 writes "final"
//! replica 3 resumes, and notices after 27 ms that it missed messages
//! replica 3 reads "final" 1000 times; database queries so far: 2
//! ```
//!
//! To keep the example small, all replicas run in this process, each on its own runtime.

mod cache;

use cache::Cache;
use quorate::{Cluster, Config, Locks};
use std::cell::Cell;
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// The key of the database's only row.
const KEY: u64 = 7;

/// The database, with a single row.
struct Database {
    row: Cell<&'static str>,
    queries: Cell<u32>,
}

struct Replica {
    runtime: Runtime,
    cluster: Cluster,
    cache: Cache<&'static str>,
}

impl Replica {
    fn start(config: Config) -> Result<Self, Box<dyn std::error::Error>> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let cluster = runtime.block_on(quorate::start(config))?;

        let (cache, follow) = Cache::new(cluster.clone());
        runtime.spawn(follow);

        Ok(Self {
            runtime,
            cluster,
            cache,
        })
    }

    fn read(&self, database: &Database) -> &'static str {
        self.runtime.block_on(self.cache.get(KEY, async {
            database.queries.set(database.queries.get() + 1);
            database.row.get()
        }))
    }

    fn read_often(&self, database: &Database) {
        let mut row = "";
        for _ in 0..1000 {
            row = self.read(database);
        }

        let queries = database.queries.get();
        println!("replica 3 reads {row:?} 1000 times; database queries so far: {queries}");
    }
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cache: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    // Running without a secret key is only for a first try.
    let config = Config::default()
        .bind("127.0.0.1:0")
        .insecure()
        .locks(Locks::cluster_size(3))
        // Only this example needs this setting, because it pauses a node by blocking its runtime.
        .own_thread(false);
    let first = Replica::start(config.clone())?;
    let config = config.seed(first.cluster.local_addr().to_string());
    let second = Replica::start(config.clone())?;
    let third = Replica::start(config)?;
    third.runtime.block_on(third.cluster.ready())?;

    let database = Database {
        row: Cell::new("draft"),
        queries: Cell::new(0),
    };
    third.read_often(&database);

    // Pause the third node by blocking its runtime's only thread, until the first node drops it as a member.
    let (resume, paused) = mpsc::channel::<()>();
    third.runtime.spawn(async move { paused.recv() });
    while first.cluster.members().len() > 1 {
        sleep(Duration::from_millis(50));
    }

    database.row.set("final");
    first.runtime.block_on(first.cache.invalidate(KEY))?;
    println!("replica 3 is paused, and replica 1 writes \"final\"");

    // Closing the channel unblocks the thread.
    drop(resume);
    let resumed = Instant::now();
    while third.read(&database) == "draft" {
        sleep(Duration::from_millis(1));
    }
    let elapsed = resumed.elapsed().as_millis();
    println!("replica 3 resumes, and notices after {elapsed} ms that it missed messages");
    third.read_often(&database);

    // The nodes leave together, because one that left first would wait for a replacement.
    let leave = |replica: &Replica| {
        let cluster = replica.cluster.clone();
        replica.runtime.spawn(async move { cluster.shutdown().await })
    };
    for left in [&first, &second, &third].map(leave) {
        first.runtime.block_on(left)?;
    }
    Ok(())
}
