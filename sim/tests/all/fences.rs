//! The simulator finds a missing fence in a service of entities.

use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::quorate::Locks;
use quorate_sim::{Config, Env, Failure, Summary, simulate};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// For each key, the version of its row and its count.
#[derive(Default)]
struct Store(Mutex<BTreeMap<String, (u64, u64)>>);

fn load(env: &Env, key: &str) -> (u64, u64) {
    let store = env.shared::<Store>();
    let mut rows = store.0.lock().unwrap();
    let row = rows.entry(key.into()).or_default();
    row.0 += 1;
    *row
}

async fn save(
    env: &Env,
    key: String,
    (version, count): (u64, u64),
    has_fence: bool,
) -> Result<(), &'static str> {
    let store = env.shared::<Store>();
    let write = move || {
        let mut rows = store.0.lock().unwrap();
        let row = rows.entry(key).or_default();
        if has_fence && row.0 != version {
            return Err("the row has a later instance");
        }
        assert!(row.1 < count, "a save goes back");
        row.1 = count;
        Ok(())
    };
    env.may_pause_before(write).await
}

fn test(has_fence: bool, seeds: std::ops::Range<u64>) -> Result<Summary, Box<Failure>> {
    let config = Config::default()
        .locks(Locks::witness("kubernetes:counters"))
        .max_ttl(secs(5));
    let simulation = simulate(config)
        .seeds(seeds)
        .calm(secs(1))
        .require_determinism(false);

    let test = simulation.run(move |cluster, env| async move {
        let counters = cluster.byte_topic("counters").entities().shards(4);
        let env = &env;
        let owner = counters.clone().run(|key, mut inbox| async move {
            let (version, mut count) = load(env, &key);
            while let Some((_, reply)) = inbox.next().await {
                count += 1;
                save(env, key.clone(), (version, count), has_fence).await?;
                reply.send(Bytes::new());
            }
            Ok(())
        });

        let load = async {
            loop {
                let _ = counters
                    .request(&(env.random() % 3).to_string(), &Bytes::new())
                    .await;
                env.sleep(ms(200)).await;
            }
        };
        futures_lite::future::or(owner, load).await
    });

    test.try_finally(|_| ())
}

#[test]
fn missing_fence_is_found_within_20_seeds() {
    let failure = test(false, 0..20).unwrap_err();
    assert!(failure.to_string().contains("a save goes back"), "{failure}");
    assert!(test(true, 0..6).unwrap().faults["pause"] > 0);
}
