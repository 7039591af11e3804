//! Two nodes in one process exchange a message and a request.
//!
//!     cargo run --example messages
//!
//! ```text
//! bob received "good morning"
//! bob received "how are you?"
//! bob replied "fine"
//! ```

use quorate::Config;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let nodes = quorate::start_test_nodes(Config::default(), 2).await?;
    let (alice, bob) = (&nodes[0], &nodes[1]);

    // With the feature `serde`, `topic` sends values of your own types.
    tokio::spawn(bob.byte_topic("chat").serve(|text, _| async move {
        println!("bob received {:?}", String::from_utf8_lossy(&text));
        Ok("fine".into())
    }));

    // `send` and `request` address a single node.
    let others = alice.byte_topic("chat").without_self();
    others.broadcast(&"good morning".into()).await?;
    for answer in others.request_all(&"how are you?".into()).await? {
        println!("bob replied {:?}", String::from_utf8_lossy(&answer.result?));
    }

    tokio::join!(alice.shutdown(), bob.shutdown());
    Ok(())
}
