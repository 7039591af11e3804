//! Two nodes on smol exchange a request and compete for a lock.
//!
//!     cargo run --example smol --features smol
//!
//! ```text
//! the reply is b"pong"
//! the first node holds orders/export with token 1795348630889966
//! the second node holds orders/export with token 1795348630889967
//! ```

use quorate::Config;

fn main() -> anyhow::Result<()> {
    smol::block_on(async {
        // A real service starts one node per process, with `quorate::smol::start(config)`.
        let nodes = quorate::smol::start_test_nodes(Config::default(), 2).await?;
        let first = &nodes[0];
        let second = &nodes[1];

        // smol cancels a task when its handle is dropped, so keep the handle or detach it.
        let server = smol::spawn(first.byte_topic("ping").serve(|_, _| async { Ok("pong".into()) }));
        let reply = second
            .byte_topic("ping")
            .request(first.id(), &"ping".into())
            .await?;
        println!("the reply is {reply:?}");

        let guard = first.lock("orders/export").acquire().await?;
        println!(
            "the first node holds {} with token {}",
            guard.key(),
            guard.token()
        );

        let waiter = smol::spawn(second.lock("orders/export").acquire());
        guard.release().await?;
        let guard = waiter.await?;
        println!(
            "the second node holds {} with token {}",
            guard.key(),
            guard.token()
        );
        guard.release().await?;

        second.shutdown().await;
        first.shutdown().await;
        Ok(server.await?)
    })
}
