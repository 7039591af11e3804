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
    let alice = &nodes[0];
    let bob = &nodes[1];

    // This topic carries bytes. With the `serde` feature, `topic` carries values of your own types.
    tokio::spawn(bob.byte_topic("chat").serve(|text, _| async move {
        println!("bob received {:?}", String::from_utf8_lossy(&text));
        Ok("fine".into())
    }));

    // These two calls reach all other nodes. To address a single node, use `send` or `request`.
    let others = alice.byte_topic("chat").without_self();
    let answers = others.broadcast(&"good morning".into()).await?;
    assert!(answers.all_ok());
    for answer in others.request_all(&"how are you?".into()).await? {
        println!("bob replied {:?}", String::from_utf8_lossy(&answer.result?));
    }

    tokio::join!(alice.shutdown(), bob.shutdown());
    Ok(())
}
