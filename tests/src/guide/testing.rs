//! The code of `docs/guide/testing.md`.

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

mod settling {
    use quorate::messages::HandlerError;
    use quorate::{Cluster, Config, LockError};
    use std::time::Duration;

    /// Waits until a topic's shards are spread evenly over this many replicas.
    async fn settled(node: &Cluster, topic: &str, replicas: usize) -> Result<(), LockError> {
        loop {
            let sets = node.list_shards().await?;
            if let Some(set) = sets.get(&format!("entities:{topic}")) {
                let share = set.count / replicas;
                let is_even = |count: &usize| (share..=share + 1).contains(count);

                if set.unowned == 0 && set.running.len() == replicas && set.running.values().all(is_even) {
                    return Ok(());
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test]
    async fn instances_stay_once_the_shards_have_settled() -> Result<(), HandlerError> {
        let nodes = quorate::start_test_nodes(Config::default(), 3).await?;
        let topic = |node: &Cluster| node.topic::<(), u32>("counters").entities().shards(16);

        // The first replica takes all shards before the others start.
        for (number, node) in nodes.iter().enumerate() {
            tokio::spawn(topic(node).run(async |_, mut inbox| {
                let mut count = 0;
                while let Some(((), reply)) = inbox.next().await {
                    count += 1;
                    reply.send(count);
                }
                Ok(())
            }));
            settled(&nodes[0], "counters", number + 1).await?;
        }

        let counters = topic(&nodes[0]);
        for round in 1..=5 {
            for key in 0..50 {
                assert_eq!(counters.request(&key.to_string(), &()).await?, round);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}

mod jobs {
    use quorate::{Config, Locks};
    use std::time::Duration;

    #[tokio::test]
    async fn hourly_job_starts_at_once() -> Result<(), Box<dyn std::error::Error>> {
        let mut nodes = quorate::start_test_nodes(Config::default(), 3).await?;
        nodes.push(quorate::start(Config::default().locks(Locks::alone())).await?);

        for node in [&nodes[0], &nodes[3]] {
            let (sender, mut runs) = tokio::sync::mpsc::channel(1);
            let job = node.job("hourly").every(Duration::from_hours(1));
            tokio::spawn(job.run(move |due, _| std::future::ready(sender.try_send(due))));
            assert!(
                tokio::time::timeout(Duration::from_secs(60), runs.recv())
                    .await?
                    .is_some()
            );
        }
        Ok(())
    }
}
