//! The code of `docs/guide/runtimes.md`.

use quorate::{Cluster, Config, StartError};

async fn run_service(_cluster: &Cluster) {}

fn on_smol(config: Config) -> Result<(), StartError> {
    smol::block_on(async {
        let cluster = quorate::smol::start(config).await?;
        run_service(&cluster).await;

        cluster.shutdown().await;
        Ok(())
    })
}

fn on_your_own_executor(config: Config) -> Result<(), StartError> {
    // Bind the socket, and create the node.
    let (setup, udp) = quorate_driver::runtime::prepare(config)?;
    let (cluster, driver) = quorate_smol::node(setup, udp)?;

    // The node runs only while `driver` is polled. Any executor will do.
    let executor = smol::Executor::new();
    executor.spawn(driver).detach();

    smol::block_on(executor.run(async {
        run_service(&cluster).await;
        cluster.shutdown().await;
    }));
    Ok(())
}
