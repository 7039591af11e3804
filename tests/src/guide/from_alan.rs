//! The code of `docs/guide/from-alan.md`.

use quorate::{Bytes, Config, Locks};

async fn run_replica() -> Result<(), Box<dyn std::error::Error>> {
    // `DNSAddr`, `Quorum` and `Start`. The key comes from `QUORATE_KEY`.
    let locks = Locks::cluster_size(3);
    let config = Config::from_env()?.seed("orders.svc.local").locks(locks);
    let cluster = quorate::start(config).await?;

    // The message handler. Its return value is the reply.
    let echo = cluster.byte_topic("echo");
    tokio::spawn(echo.serve(|message, _caller| async move { Ok(message) }));
    cluster.ready().await?;

    // `SendAndWaitReply`
    let peers = echo.without_self();
    let ping = Bytes::from_static(b"ping");
    for answer in peers.request_all(&ping).await? {
        println!("{}: {:?}", answer.from, answer.result);
    }

    // `Lock` and `Unlock`
    let guard = cluster.lock("orders/export").acquire().await?;
    println!("exporting with fencing token {}", guard.token());
    guard.release().await?;

    cluster.shutdown().await;
    Ok(())
}
