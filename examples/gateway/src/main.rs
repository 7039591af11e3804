//! Gateways on smol that pass requests to each other, and share one banner. Start a few, each in its own terminal:
//!
//! ```sh
//! export QUORATE_INSECURE=true QUORATE_SEEDS=127.0.0.1:5001,127.0.0.1:5002
//! QUORATE_BIND=127.0.0.1:5001 cargo run -p gateway -- 8001 v1
//! QUORATE_BIND=127.0.0.1:5002 cargo run -p gateway -- 8002 v1
//! ```
//!
//! Each connection carries one line, as in `echo get | nc 127.0.0.1 8001`:
//!
//! - `get` returns the banner, from a peer if there is one.
//! - `set TEXT` changes the banner.
//! - `drain` makes the others stop passing requests to this gateway.

mod gateway;

use anyhow::Context as _;
use async_signal::{Signal, Signals};
use gateway::{Banner, Card, Gateway};
use quorate::Config;
use smol::io::BufReader;
use smol::net::{TcpListener, TcpStream};
use smol::prelude::*;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

/// The longest request, in bytes.
const MAX_LINE: u64 = 4096;
/// The longest release, in bytes. The whole card has to fit into the metadata.
const MAX_RELEASE: usize = 64;
/// How long a gateway goes on serving after it has told the others that it drains.
const DRAIN_TIME: Duration = Duration::from_secs(2);

async fn forward(to: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(b"own\n").await?;

    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    Ok(reply)
}

async fn answer(gateway: &Gateway, mut stream: TcpStream) -> anyhow::Result<()> {
    let mut line = String::new();
    BufReader::new((&mut stream).take(MAX_LINE))
        .read_line(&mut line)
        .await?;
    let line = line.trim();

    if let Some(text) = line.strip_prefix("set ") {
        gateway.offer(Banner {
            version: UNIX_EPOCH.elapsed()?.as_nanos().try_into()?,
            text: text.to_owned(),
        });
    } else if line == "drain" {
        gateway.update_card(|card| card.is_draining = true);
    }

    let reply = match gateway.peers().first() {
        Some(&peer) if line == "get" => forward(peer)
            .await
            .unwrap_or_else(|error| format!("failed: {error}\n")),
        _ => format!(
            "{:?} from port {}\n",
            gateway.banner().text,
            stream.local_addr()?.port()
        ),
    };
    Ok(stream.write_all(reply.as_bytes()).await?)
}

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let card = Card {
        port: args.next().context("usage: gateway PORT RELEASE")?.parse()?,
        release: args.next().context("usage: gateway PORT RELEASE")?,
        ..Card::default()
    };
    anyhow::ensure!(
        card.release.len() <= MAX_RELEASE,
        "the release must have at most {MAX_RELEASE} bytes"
    );

    smol::block_on(async {
        let mut signals = Signals::new([Signal::Term, Signal::Int])?;
        let cluster = quorate::smol::start(Config::from_env()?).await?;

        // Listen before the card tells anyone the port.
        let listener = TcpListener::bind((cluster.local_addr().ip(), card.port)).await?;
        let gateway = Gateway::new(cluster.clone(), card);

        let executor = smol::LocalExecutor::new();
        let sharing = executor.spawn(gateway.share_banner());
        let accept = async {
            loop {
                let (stream, _) = listener.accept().await?;
                executor.spawn(answer(&gateway, stream)).detach();
            }
        };
        let stop = async {
            signals.next().await;
            gateway.update_card(|card| card.is_draining = true);
            cluster.sleep(DRAIN_TIME).await?;
            cluster.shutdown().await;
            anyhow::Ok(sharing.await?)
        };
        executor.run(accept.or(stop)).await
    })
}
