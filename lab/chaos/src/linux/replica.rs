//! A process that uses the library. It writes its records to standard output, and leaves on SIGTERM.

use super::history::{Record, View};
use super::workload::{Guard, Node, TTL, Workload};
use super::{Args, or_exit};
use quorate::status::MemberState;
use quorate::{Cluster, Config, LockGuard, Member};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
pub(super) async fn run(process: usize, args: &Args) -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut terminate = signal(SignalKind::terminate())?;
    // Other voters are agents, whose clients outlive them.
    let cluster = quorate::start(Config::from_env()?).await?;
    let leave = async {
        tokio::select! {
            _ = terminate.recv() => cluster.shutdown().await,
            result = cluster.closed() => result?,
        }
        Ok(())
    };
    tokio::select! {
        result = Workload::run(cluster.clone(), process, args.seed, args.ignore_loss) => result,
        result = leave => result,
    }
}

impl Node for Cluster {
    async fn acquire(&self, key: &str) -> anyhow::Result<impl Guard> {
        Ok(self.lock(key).ttl(TTL).acquire().await?)
    }

    async fn view(&self) -> anyhow::Result<View> {
        let health = self.health().await?;
        let entry = |member: Member| (member.id.to_string(), member.state == MemberState::Suspect);
        Ok(View {
            id: self.id().to_string(),
            leader: health.coordinator.map(|id| id.to_string()),
            ready: health.ready,
            has_quorum: health.has_quorum,
            has_standby: health.has_standby,
            members: self.members().into_iter().map(entry).collect(),
        })
    }

    /// The clients die with the process.
    fn has_ended(&self) -> bool {
        false
    }

    fn report(&self, record: Record) {
        println!("{}", or_exit(serde_json::to_string(&record).map_err(Into::into)));
    }
}

impl Guard for LockGuard {
    fn token(&self) -> u64 {
        self.lease().token()
    }

    fn is_held(&self) -> bool {
        self.lease().is_held()
    }
}
