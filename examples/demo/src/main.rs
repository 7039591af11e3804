//! Three processes share a lock while holders and the coordinator fail. The demo fails if quorate breaks a
//! promise.
//!
//!     cargo run -p demo
//!
//! This file holds the script. `replica.rs` makes all calls to quorate, and `process.rs` controls the
//! replicas.
//!
//! ```text
//! 1. Three replicas of a service start. There is no server.
//!    replica 1 runs as process 6914 on 127.0.0.1:44602
//!    replica 2 runs as process 6918 on 127.0.0.1:48572
//!    replica 3 runs as process 6921 on 127.0.0.1:42319
//!    replica 3 is elected coordinator, and now orders all lock requests
//!    replica 1 sends an encrypted request to the others, and both reply
//!
//! 2. They take turns at a lock. Each holder gets a higher number, its fencing token.
//!    replica 1 gets the lock with token 1798254169025736
//!    replica 2 waits for the lock
//!    replica 1 writes to the store, which remembers the token
//!    replica 1 releases the lock
//!    replica 2 gets the lock with token 1798254169025737
//!    replica 2 writes to the store, which remembers the token
//!    replica 2 releases the lock
//!
//! 3. A holder is killed. The lock becomes free when its 2 s lease expires.
//!    replica 1 gets the lock with token 1798254169025738
//!    replica 2 waits for the lock
//!    replica 1 is killed
//!    replica 2 gets the lock with token 1798254169025739
//!    replica 2 releases the lock
//!    replica 1 restarts as process 7061
//!
//! 4. The coordinator is killed. The other two are a majority, so they carry on.
//!    replica 1 gets the lock with token 1798254169025740
//!    replica 3 is killed
//!    replica 2 waits for the lock
//!    replica 1 still holds the lock after a new coordinator is elected
//!    replica 1 releases the lock
//!    replica 2 gets the lock with token 1798254169025741
//!    replica 2 releases the lock
//!    replica 3 restarts as process 7092
//!
//! 5. A holder freezes just before a write. Its token protects the store.
//!    replica 2 gets the lock with token 1798254169025742
//!    replica 3 waits for the lock
//!    replica 2 checks that it holds the lock, and freezes, as in a long garbage collection
//!    replica 3 gets the lock with token 1798254169025743
//!    replica 3 writes to the store, which remembers the token
//!    replica 2 wakes up and writes with token 1798254169025742
//!    the store REFUSES that write, because it has seen a higher token
//!    replica 2 checks again, and sees that it has lost the lock
//!
//! All promises held: one lease at a time, increasing tokens, and no writes by a stale holder.
//! ```

mod process;
mod replica;
mod store;

use process::Process;
use quorate::SecretKey;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use store::Store;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The lease of a holder that is going to fail. It is short because the next holder has to wait it out.
const SHORT_LEASE: Duration = Duration::from_secs(2);
const LONG_LEASE: Duration = Duration::from_secs(15);
/// The timeout for each wait. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("demo: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args[..] {
        [] => play_with_new_witness(),
        // This is how `Process::start` runs the program.
        [role, bind, witness] if role == "replica" => replica::run(bind, witness),
        _ => Err("the demo takes no arguments".into()),
    }
}

/// Plays the demo with a witness in a temporary directory.
fn play_with_new_witness() -> Result {
    let directory = std::env::temp_dir().join(format!("quorate-demo-{}", std::process::id()));
    fs::create_dir(&directory)?;

    // A new witness has never allowed a lease, so it can start out as released. The first lock is then
    // granted without a wait.
    let witness = directory.join("witness");
    fs::write(&witness, quorate::witness::RELEASED)?;

    let result = play(witness);
    fs::remove_dir_all(directory)?;
    result
}

fn play(witness: PathBuf) -> Result {
    println!("1. Three replicas of a service start. There is no server.");
    let mut demo = Demo::start(witness)?;

    println!("\n2. They take turns at a lock. Each holder gets a higher number, its fencing token.");
    demo.take_turns()?;

    println!("\n3. A holder is killed. The lock becomes free when its 2 s lease expires.");
    demo.kill_holder()?;

    println!("\n4. The coordinator is killed. The other two are a majority, so they carry on.");
    demo.kill_coordinator()?;

    println!("\n5. A holder freezes just before a write. Its token protects the store.");
    demo.freeze_holder()?;

    println!("\nAll promises held: one lease at a time, increasing tokens, and no writes by a stale holder.");
    Ok(())
}

/// Fails the demo unless the promise holds.
fn ensure(holds: bool, promise: &str) -> Result {
    if !holds {
        return Err(format!("a promise was broken: {promise}").into());
    }
    Ok(())
}

struct Demo {
    key: SecretKey,
    witness: PathBuf,
    replicas: Vec<Process>,
    store: Store,
    /// The token of the latest grant.
    last_token: u64,
}

impl Demo {
    fn start(witness: PathBuf) -> Result<Self> {
        let mut demo = Self {
            key: SecretKey::generate()?,
            witness,
            replicas: Vec::new(),
            store: Store::default(),
            last_token: 0,
        };

        for number in 1..=3 {
            let replica = Process::start(number, "127.0.0.1:0", &demo.witness, &demo.key)?;
            replica.say(format!("runs as process {} on {}", replica.id(), replica.addr()));
            demo.replicas.push(replica);
        }

        let [coordinator, other, _] = demo.await_roles()?;
        demo.replicas[coordinator].say("is elected coordinator, and now orders all lock requests");

        let replies: usize = demo.replicas[other].ask("greet")?;
        ensure(replies == 2, "all replicas answer a request")?;
        demo.replicas[other].say("sends an encrypted request to the others, and both reply");

        Ok(demo)
    }

    fn take_turns(&mut self) -> Result {
        let [_, holder, waiter] = self.await_roles()?;
        self.acquire(holder, LONG_LEASE)?;
        self.enqueue(waiter)?;
        ensure(
            self.replicas[waiter].is_silent(),
            "a held lock is not granted again",
        )?;

        self.write(holder)?;
        self.release(holder)?;

        self.await_grant(waiter)?;
        self.write(waiter)?;
        self.release(waiter)
    }

    fn kill_holder(&mut self) -> Result {
        let [_, holder, waiter] = self.await_roles()?;
        self.acquire(holder, SHORT_LEASE)?;
        self.enqueue(waiter)?;

        let lease_end = self.lease_end(holder)?;
        self.replicas[holder].kill()?;
        self.await_grant(waiter)?;
        ensure(
            Instant::now() >= lease_end,
            "the next grant waits for the lease to expire",
        )?;

        self.release(waiter)?;
        self.restart(holder)
    }

    fn kill_coordinator(&mut self) -> Result {
        let [coordinator, holder, waiter] = self.await_roles()?;
        self.acquire(holder, LONG_LEASE)?;

        self.replicas[coordinator].kill()?;
        self.enqueue(waiter)?;
        self.replicas[holder].ask::<String>("await-new-coordinator")?;

        let is_kept = self.replicas[holder].ask("is-held")? && self.replicas[waiter].is_silent();
        ensure(is_kept, "a lock survives a coordinator crash")?;
        self.replicas[holder].say("still holds the lock after a new coordinator is elected");

        self.release(holder)?;
        self.await_grant(waiter)?;
        self.release(waiter)?;
        self.restart(coordinator)
    }

    fn freeze_holder(&mut self) -> Result {
        let [_, holder, waiter] = self.await_roles()?;
        self.acquire(holder, SHORT_LEASE)?;
        self.enqueue(waiter)?;

        let lease_end = self.lease_end(holder)?;
        self.replicas[holder].ask::<String>("freeze")?;
        self.replicas[holder]
            .say("checks that it holds the lock, and freezes, as in a long garbage collection");

        self.await_grant(waiter)?;
        ensure(
            Instant::now() >= lease_end,
            "the next grant waits for the lease to expire",
        )?;
        self.write(waiter)?;

        let token = self.replicas[holder].ask("wake")?;
        ensure(!self.store.write(token), "the store refuses a stale holder")?;
        self.replicas[holder].say(format!("wakes up and writes with token {token}"));
        println!("   the store REFUSES that write, because it has seen a higher token");
        ensure(
            !self.replicas[holder].ask::<bool>("is-held")?,
            "a holder notices that it lost the lock",
        )?;
        self.replicas[holder].say("checks again, and sees that it has lost the lock");
        Ok(())
    }

    /// Waits until all three replicas are voters, and returns their indices with the coordinator first.
    fn await_roles(&mut self) -> Result<[usize; 3]> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut roles = Vec::new();
            for replica in &mut self.replicas {
                roles.push(replica.ask::<String>("role")?);
            }

            let all_vote = roles.iter().all(|role| role != "starting");
            if all_vote && let Some(coordinator) = roles.iter().position(|role| role == "coordinator") {
                return Ok([coordinator, (coordinator + 1) % 3, (coordinator + 2) % 3]);
            }

            ensure(Instant::now() < deadline, "three replicas elect a coordinator")?;
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn restart(&mut self, index: usize) -> Result {
        let old = self.replicas.remove(index);
        let new = Process::start(index + 1, old.addr(), &self.witness, &self.key)?;
        new.say(format!("restarts as process {}", new.id()));
        self.replicas.insert(index, new);
        Ok(())
    }

    fn acquire(&mut self, index: usize, lease: Duration) -> Result {
        self.replicas[index].request_lock(lease)?;
        self.await_grant(index)
    }

    /// Tells a replica to request the lock while another replica holds it.
    fn enqueue(&mut self, index: usize) -> Result {
        self.replicas[index].say("waits for the lock");
        self.replicas[index].request_lock(LONG_LEASE)
    }

    fn await_grant(&mut self, index: usize) -> Result {
        let token = self.replicas[index].answer()?;
        self.replicas[index].say(format!("gets the lock with token {token}"));
        ensure(token > self.last_token, "each grant has a higher token")?;
        self.last_token = token;
        Ok(())
    }

    /// Returns a lower bound for the end of a holder's lease.
    fn lease_end(&mut self, index: usize) -> Result<Instant> {
        let asked = Instant::now();
        let remaining = Duration::from_millis(self.replicas[index].ask("remaining-ms")?);
        Ok(asked + remaining)
    }

    fn write(&mut self, index: usize) -> Result {
        let token = self.replicas[index].ask("write")?;
        ensure(self.store.write(token), "the store accepts the holder")?;
        self.replicas[index].say("writes to the store, which remembers the token");
        Ok(())
    }

    fn release(&mut self, index: usize) -> Result {
        self.replicas[index].ask::<String>("release")?;
        self.replicas[index].say("releases the lock");
        Ok(())
    }
}
