//! The code of `docs/guide/services.md`.

use quorate::messages::HandlerError;
use quorate::{Cluster, ClusterEvent, Lease, RequestError, WorkError};
use std::error::Error;
use std::io;
use std::time::Duration;

async fn next_batch(_tenant: &str, _lease: &Lease) -> io::Result<()> {
    Ok(())
}

async fn load(_tenant: &str, _lease: &Lease) -> io::Result<u64> {
    Ok(0)
}

async fn save(_tenant: &str, _lease: &Lease, _total: u64) -> io::Result<()> {
    Ok(())
}

async fn sigterm() {}

const fn evict(_key: &str) {}

const fn evict_all() {}

async fn topics(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    // Every replica serves the topic. Requests are strings, and replies are numbers.
    let lengths = cluster.topic::<String, usize>("lengths");
    tokio::spawn(lengths.serve(|text, _caller| async move { Ok(text.len()) }));

    // Any replica can then ask all of them.
    let answers = lengths.request_all(&"hello".to_owned()).await?;
    for answer in answers {
        println!("{}: {:?}", answer.from, answer.result);
    }

    Ok(())
}

async fn pub_sub(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let invalidations = cluster.topic::<String, ()>("invalidations");

    // SUBSCRIBE
    tokio::spawn(invalidations.serve(|key, _caller| async move {
        evict(&key);
        Ok(())
    }));

    // Whenever this replica may have missed a message, it starts afresh.
    let mut events = cluster.events();
    tokio::spawn(async move {
        while let Some(event) = events.next().await {
            if let ClusterEvent::MessagesLost { .. } = event {
                evict_all();
            }
        }
    });

    // PUBLISH
    invalidations.cast_all(&"orders/7".to_owned()).await?;

    Ok(())
}

async fn import(tenant: String, lease: Lease) -> Result<(), HandlerError> {
    while !lease.should_finish() {
        next_batch(&tenant, &lease).await?;
    }
    Ok(())
}

async fn import_all(cluster: &Cluster) -> Result<(), WorkError> {
    let shards = cluster.named_shards("tenants", ["acme", "globex"]);
    shards.run(import).await
}

async fn keep_totals(cluster: &Cluster) -> Result<(), WorkError> {
    let shards = cluster.named_shards("tenants", ["acme", "globex"]);
    let add = &cluster.topic::<u64, u64>("add");

    let work = |tenant: String, lease: Lease| async move {
        let mut total = load(&tenant, &lease).await?;

        let mut inbox = add.inbox(&lease);
        while let Some((amount, reply)) = inbox.next().await {
            total += amount;
            reply.send(total);
        }

        save(&tenant, &lease, total).await?;
        Ok(())
    };
    shards.run(work).await?;

    Ok(())
}

async fn add_one(cluster: &Cluster) -> Result<(), RequestError> {
    let shards = cluster.named_shards("tenants", ["acme", "globex"]);
    let add = cluster.topic::<u64, u64>("add");

    let total = shards.request("acme", &add, &1).await?;
    println!("acme's total is {total}");

    Ok(())
}

async fn run_until_sigterm(cluster: &Cluster) -> Result<(), WorkError> {
    let stop = async {
        sigterm().await;
        cluster.shutdown_within(Duration::from_secs(15)).await;
        Ok(())
    };

    tokio::try_join!(import_all(cluster), stop)?;

    Ok(())
}

mod codec {
    use quorate::{Config, Locks, MessageError};
    use serde::Deserialize;
    use serde_bytes::ByteBuf;

    use quorate::messages::HandlerError;
    use quorate::{Bytes, Codec};
    use serde::{Serialize, de::DeserializeOwned};

    struct Cbor;

    impl<T: Serialize + DeserializeOwned> Codec<T> for Cbor {
        fn encode(value: &T) -> Result<Bytes, HandlerError> {
            let mut bytes = Vec::new();
            ciborium::into_writer(value, &mut bytes)?;
            Ok(bytes.into())
        }

        fn decode(bytes: Bytes) -> Result<T, HandlerError> {
            Ok(ciborium::from_reader(&bytes[..])?)
        }
    }

    #[tokio::test]
    async fn binary_value_is_sent_as_it_is() -> Result<(), HandlerError> {
        let cluster = quorate::start(Config::default().locks(Locks::alone())).await?;

        let images = cluster.topic_with::<Cbor, ByteBuf, usize>("images");
        let images = images.entities().shards(1);
        tokio::spawn(images.clone().run(async |_, mut inbox| {
            while let Some((image, reply)) = inbox.next().await {
                reply.send(image.len());
            }
            Ok(())
        }));

        // With two bytes for each, it would exceed the message limit.
        let image = ByteBuf::from(vec![200; 1_000_000]);
        assert_eq!(images.request("cat", &image).await?, 1_000_000);

        // The codec's error reaches a caller that uses another format.
        let raw = cluster.byte_topic("images").entities().shards(1);
        let error = raw.request("cat", &Bytes::from_static(&[9])).await.unwrap_err();
        assert!(matches!(error.cause, MessageError::BadRequest(text) if text.contains("invalid type")));
        Ok(())
    }

    /// Decodes a value as another version of the service would. Returns `None` for an error.
    fn read_as<New: Serialize + DeserializeOwned, Old: Serialize + DeserializeOwned>(
        value: &Old,
    ) -> Option<New> {
        Cbor::decode(Cbor::encode(value).unwrap()).ok()
    }

    #[test]
    fn added_or_reordered_fields_give_the_right_value_or_an_error() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Pay {
            account: u64,
            cents: u64,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Reordered {
            cents: u64,
            account: u64,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct WithFee {
            account: u64,
            fee: u64,
            cents: u64,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct WithOptionalFee {
            account: u64,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            fee: Option<u64>,
            cents: u64,
        }

        let account = 7;
        let cents = 100;
        let pay = Pay { account, cents };
        assert_eq!(read_as(&pay), Some(Reordered { cents, account }));
        assert_eq!(read_as(&pay), None::<WithFee>);

        let without_fee = WithOptionalFee {
            account,
            fee: None,
            cents,
        };
        assert_eq!(read_as(&pay).as_ref(), Some(&without_fee));
        assert_eq!(read_as(&without_fee).as_ref(), Some(&pay));
        assert_eq!(
            read_as(&WithFee {
                account,
                fee: 3,
                cents
            }),
            Some(pay)
        );
    }

    #[test]
    fn added_or_reordered_variants_give_the_right_value_or_an_error() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Old {
            Deposit(u64),
            Withdraw(u64),
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum New {
            Close(u64),
            Deposit(u64),
            Withdraw(u64),
        }

        assert_eq!(read_as(&New::Deposit(100)), Some(Old::Deposit(100)));
        assert_eq!(read_as(&Old::Withdraw(100)), Some(New::Withdraw(100)));
        assert_eq!(read_as(&New::Close(100)), None::<Old>);
    }
}
