//! Edits boards through real WebSockets while replicas stop.

use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use quorate::{Cluster, Config};
use sockets::board::{Edit, Event, Store};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};
use tokio_util::sync::CancellationToken;

const LIMIT: Duration = Duration::from_secs(60);
const EDITS: u64 = 300;
/// The default number of shards of a topic's entities.
const SHARDS: u64 = 128;

struct Replica {
    cluster: Cluster,
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Replica {
    async fn start(cluster: Cluster, store: Arc<Store>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stop = CancellationToken::new();

        Self {
            cluster: cluster.clone(),
            address: listener.local_addr().unwrap(),
            stop: stop.clone(),
            task: tokio::spawn(
                async move { sockets::serve(&cluster, &store, listener, stop).await.unwrap() },
            ),
        }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

/// Starts three replicas, and waits until they have divided the shards.
async fn start() -> [Replica; 3] {
    let store = Arc::<Store>::default();
    let mut replicas = Vec::new();
    for node in quorate::start_test_nodes(Config::default(), 3).await.unwrap() {
        replicas.push(Replica::start(node, Arc::clone(&store)).await);
    }

    for replica in &replicas {
        while replica.cluster.stats().await.unwrap().get("shards_running") < Some(SHARDS / 3) {
            sleep(Duration::from_millis(50)).await;
        }
    }
    replicas.try_into().ok().unwrap()
}

/// A client with its copy of a board.
struct Client {
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    lines: Vec<String>,
    confirmed: u64,
    snapshots: usize,
}

impl Client {
    async fn connect(replica: SocketAddr, board: usize) -> Self {
        let url = format!("ws://{replica}/boards/{board}/ada");
        let mut client = Self {
            socket: connect_async(url).await.unwrap().0,
            lines: Vec::new(),
            confirmed: 0,
            snapshots: 0,
        };
        client.receive().await.unwrap();
        client
    }

    async fn send(&mut self, seq: u64) {
        let text = seq.to_string();
        let edit = serde_json::to_string(&Edit { seq, text }).unwrap();
        self.socket.send(Message::text(edit)).await.unwrap();
    }

    /// Handles the next event, or returns the code with which the socket was closed.
    async fn receive(&mut self) -> Result<(), CloseCode> {
        let text = loop {
            match self.socket.next().await.unwrap().unwrap() {
                Message::Text(text) => break text,
                Message::Close(frame) => return Err(frame.unwrap().code),
                _ => {}
            }
        };

        match serde_json::from_str(&text).unwrap() {
            Event::Snapshot { lines, seq } => {
                self.lines = lines.into();
                self.confirmed = seq;
                self.snapshots += 1;
            }
            Event::Added { edit, .. } => {
                self.lines.push(edit.text);
                self.confirmed = edit.seq;
            }
            other => panic!("{other:?}"),
        }
        Ok(())
    }

    /// Waits for the edits up to `last`, and checks that each has been applied once, in order.
    async fn expect_edits(&mut self, last: u64) {
        while self.confirmed < last {
            self.receive().await.unwrap();
        }
        assert_eq!(self.lines, Vec::from_iter((1..=last).map(|seq| seq.to_string())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_stays_open_and_keeps_its_order_while_its_board_moves() {
    let test = async {
        let [first, second, survivor] = start().await;
        let mut clients = join_all((0..16).map(|board| Client::connect(survivor.address, board))).await;

        // The clients do not wait for confirmations.
        let edits = join_all(clients.iter_mut().map(async |client| {
            for seq in 1..EDITS {
                client.send(seq).await;
                sleep(Duration::from_millis(5)).await;
            }
        }));
        let rollout = async {
            first.stop().await;
            second.stop().await;
        };
        tokio::join!(edits, rollout);

        for client in &mut clients {
            client.send(EDITS).await;
            client.expect_edits(EDITS).await;
        }
        assert!(
            clients.iter().any(|client| client.snapshots > 1),
            "no board has moved"
        );
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_that_are_resent_to_another_replica_apply_once() {
    let test = async {
        let [leaving, survivor, _third] = start().await;
        let mut client = Client::connect(leaving.address, 0).await;
        for seq in 1..=10 {
            client.send(seq).await;
        }
        client.expect_edits(10).await;

        let (_, code) = tokio::join!(leaving.stop(), client.receive());
        assert_eq!(code, Err(CloseCode::Restart));

        let mut client = Client::connect(survivor.address, 0).await;
        for seq in 5..=20 {
            client.send(seq).await;
        }
        client.expect_edits(20).await;

        // An edit that would leave a gap is refused.
        client.send(22).await;
        assert_eq!(client.receive().await, Err(CloseCode::Error));
    };
    timeout(LIMIT, test).await.unwrap();
}
