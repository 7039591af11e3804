//! One replica of the service. It reads orders from standard input, and answers each order with one line.

use crate::{Result, TIMEOUT};
use quorate::{Cluster, Config, LockGuard, Locks, NodeId, SecretKey};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a replica that listens on `bind`, and finds the others through `witness`.
pub fn run(bind: &str, witness: &str) -> Result {
    let key = SecretKey::parse(&std::env::var("DEMO_KEY")?)?;
    let config = Config::default()
        .bind(bind)
        .key(key)
        .locks(Locks::witness(witness))
        .own_thread(false);

    // The node and all tasks share one thread, so blocking that thread freezes the whole replica.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let cluster = quorate::start(config).await?;
        serve(cluster).await
    })
}

/// Executes orders while this replica does not hold the lock.
async fn serve(cluster: Cluster) -> Result {
    println!("{}", cluster.local_addr());

    let greetings = cluster.byte_topic("greetings").without_self().timeout(TIMEOUT);
    tokio::spawn(greetings.serve(|_, _| async { Ok("welcome".into()) }));

    let mut orders = read_orders();
    while let Some(order) = orders.recv().await {
        let (verb, argument) = order.split_once(' ').unwrap_or((&order, ""));
        match verb {
            "role" => println!("{}", role(&cluster).await?),
            "greet" => {
                let replies = greetings.request_all(&"hello".into()).await?;
                println!("{}", replies.iter().filter(|reply| reply.result.is_ok()).count());
            }
            "acquire" => {
                let lease = Duration::from_secs(argument.parse()?);
                let guard = cluster.lock("orders/export").ttl(lease).acquire().await?;
                hold(&cluster, guard, &mut orders).await?;
            }
            _ => return Err(format!("unknown command {order:?}").into()),
        }
    }
    Ok(())
}

/// Executes orders while this replica holds the lock, until it is told to release it.
async fn hold(cluster: &Cluster, guard: LockGuard, orders: &mut UnboundedReceiver<String>) -> Result {
    let first_coordinator = coordinator(cluster).await?;
    println!("{}", guard.token());

    while let Some(order) = orders.recv().await {
        match order.as_str() {
            // A write carries the token to the store.
            "write" => println!("{}", guard.check()?),
            "freeze" => {
                // No check is ever late enough: the process can always stall between the check and the write.
                let token = guard.check()?;
                println!("frozen");

                // Sleep without yielding, so that the runtime stays blocked until the next order.
                while orders.try_recv().is_err() {
                    std::thread::sleep(POLL_INTERVAL);
                }
                println!("{token}");
            }
            "is-held" => println!("{}", guard.is_held()),
            "remaining-ms" => println!("{}", guard.remaining().as_millis()),
            "await-new-coordinator" => {
                while [None, first_coordinator].contains(&coordinator(cluster).await?) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                println!("elected");
            }
            "release" => break,
            _ => return Err(format!("unknown command {order:?}").into()),
        }
    }

    guard.release().await?;
    println!("released");
    Ok(())
}

async fn coordinator(cluster: &Cluster) -> Result<Option<NodeId>> {
    Ok(cluster.health().await?.coordinator)
}

/// Returns this replica's role. That is `starting` until it knows a coordinator and three live voters, and is
/// one of those voters.
async fn role(cluster: &Cluster) -> Result<&'static str> {
    // A service has no use for these hidden diagnostics. The demo reads them to time its faults.
    let consensus = cluster.status().await?.consensus;

    let is_alive = |node| node == cluster.id() || cluster.member(node).is_some();
    let voters: Vec<_> = consensus
        .voters
        .iter()
        .map(|voter| voter.node)
        .filter(|&node| is_alive(node))
        .collect();
    let is_complete = consensus.open && voters.len() == 3 && voters.contains(&cluster.id());

    Ok(match consensus.coordinator {
        Some(coordinator) if is_complete && coordinator == cluster.id() => "coordinator",
        Some(_) if is_complete => "follower",
        _ => "starting",
    })
}

/// Reads standard input on a thread. The replica exits when its input closes, so it cannot outlive the demo.
fn read_orders() -> UnboundedReceiver<String> {
    let (sender, orders) = unbounded_channel();
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines().map_while(std::io::Result::ok);
        let _ = lines.try_for_each(|line| sender.send(line));
        std::process::exit(0);
    });
    orders
}
