//! `GET /v1/shards`.

use crate::access::PrivateText;
use crate::body::{self, Body};
use crate::failures::FailingList;
use crate::node::Nodes;
use crate::problem::Problem;
use futures_lite::stream;
use http::Response;
use quorate_driver::{Cluster, NodeId};
use serde::Serialize;

/// The maximum number of unowned shards that a line lists by name.
const MAX_NAMES: usize = 100;

/// A set of shards.
#[derive(Debug, Serialize)]
struct ShardSet {
    name: String,
    count: usize,
    replicas: Vec<Replica>,
    unowned: usize,
    unowned_names: Vec<String>,
    moves: u64,
    #[serde(flatten)]
    failing: FailingList,
    /// The replicas whose failures are missing.
    unanswered: Vec<NodeId>,
}

#[derive(Debug, Serialize)]
struct Replica {
    node: NodeId,
    name: String,
    running: usize,
}

/// Returns one line for each set of shards.
pub(crate) async fn list(cluster: &Cluster, private_text: PrivateText) -> Result<Response<Body>, Problem> {
    let sets = cluster
        .list_shards()
        .await
        .map_err(|error| Problem::of_lock(&error, cluster))?;
    let nodes = Nodes::new(cluster).await?;

    let lines = sets.into_iter().map(move |(name, info)| {
        let replica = |(node, running)| Replica {
            node,
            name: nodes.name(node).to_owned(),
            running,
        };
        let mut replicas: Vec<_> = info.running.into_iter().map(replica).collect();
        replicas.sort_by(|left, right| left.name.cmp(&right.name));

        body::line(&ShardSet {
            name,
            count: info.count,
            replicas,
            unowned: info.unowned,
            unowned_names: info.unowned_names.into_iter().take(MAX_NAMES).collect(),
            moves: info.moves,
            failing: FailingList::new(info.failing, private_text),
            unanswered: info.unanswered,
        })
    });

    Ok(body::lines(stream::iter(lines)))
}
