//! Runs one replica of the board service until Ctrl-C. Connect to `ws://127.0.0.1:8080/boards/ideas/ada`, and
//! send `{"seq": 1, "text": "hello"}`.
//!
//! It runs alone because its store is in memory. The tests run several replicas that share one store.

use quorate::messages::HandlerError;
use quorate::{Config, Locks};
use sockets::board::Store;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[tokio::main]
async fn main() -> Result<(), HandlerError> {
    let listener = TcpListener::bind("127.0.0.1:8080").await?;
    let cluster = quorate::start(Config::default().locks(Locks::alone())).await?;

    let stop = CancellationToken::new();
    let on_signal = stop.clone();
    tokio::spawn(async move {
        let _ = tokio::signal::ctrl_c().await;
        on_signal.cancel();
    });

    sockets::serve(&cluster, &Store::default(), listener, stop).await?;
    Ok(())
}
