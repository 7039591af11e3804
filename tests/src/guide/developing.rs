//! The code of `docs/guide/developing.md`.

mod one_process {
    use quorate::{Config, Locks};

    #[tokio::test]
    async fn export_takes_the_lock() -> Result<(), Box<dyn std::error::Error>> {
        let config = Config::default().locks(Locks::alone());
        let cluster = quorate::start(config).await?;

        let guard = cluster.lock("orders/export").acquire().await?;
        assert_eq!(guard.key(), "orders/export");
        Ok(())
    }
}

mod several_replicas {
    use quorate::Config;

    #[tokio::test]
    async fn lock_moves_to_another_replica() -> Result<(), Box<dyn std::error::Error>> {
        let nodes = quorate::start_test_nodes(Config::default(), 3).await?;

        // While one replica holds the lock, another can't get it.
        let guard = nodes[0].lock("orders/export").acquire().await?;
        assert!(nodes[1].lock("orders/export").try_acquire().await.is_err());

        // The first replica stops, as in a rolling update.
        drop(guard);
        nodes[0].shutdown().await;

        assert!(nodes[1].lock("orders/export").acquire().await.is_ok());
        Ok(())
    }
}
