//! Hogs: tasks that exhaust one of the limits that all tasks of a node share.
//!
//! During the chaos, a process runs its hog twice, because the second can meet what the first has left behind.
//! The bystanders are the random operations, with all of their rules. After the recovery, the process repeats
//! its hog, and checks that other calls succeed meanwhile.

use super::User;
use super::calm::Checked;
use crate::coverage::features;
use bytes::Bytes;
use quorate_core::Duration;
use std::future::pending;

/// The topics of the floods. Each has a handler of its own speed.
pub(super) const FLOODS: [&str; 2] = ["flood", "other flood"];
/// More than a node's limits for watches and queries, and more requests than it sends at once.
const CROWD: u64 = 1_100;
/// The number of keys that the crowd of waiters asks for.
const BUSY_KEYS: u64 = 3;
/// Enough broadcasts of half of `window_bytes` to fill everything between a sender and a hung handler.
const BROADCASTS: u64 = 80;
/// With a larger `window_bytes`, a flood would take too long to simulate.
const SMALL_WINDOW: usize = 128 * 1024;
/// How long a hog runs after the recovery.
const CALM_HOG: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hog {
    Waiters,
    Watches,
    Queries,
    Broadcasts,
}

/// More load than one of a node's limits allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Overload {
    Hog(Hog),
    /// A burst of requests for one node.
    Requests,
    /// A burst of casts for one node.
    Casts,
    /// A burst of requests for one entity.
    HotKey,
}

impl Overload {
    pub(crate) const ALL: [Self; 7] = [
        Self::Hog(Hog::Waiters),
        Self::Hog(Hog::Watches),
        Self::Hog(Hog::Queries),
        Self::Hog(Hog::Broadcasts),
        Self::Requests,
        Self::Casts,
        Self::HotKey,
    ];
}

impl User {
    /// Records that this process begins an overload.
    pub(super) fn begin_overload(&self, overload: Overload) {
        let is_first = self.overloads.borrow_mut().insert(overload);
        if !is_first {
            features::count_repeated(overload);
        }
    }

    /// Decides whether this process has a hog.
    pub(super) fn draw_hog(&mut self) -> Option<Hog> {
        if self.cluster.config().tuning.window_bytes <= SMALL_WINDOW && self.random.one_in(3) {
            return Some(Hog::Broadcasts);
        }

        let hog = self.random.choose(&[Hog::Waiters, Hog::Watches, Hog::Queries]);
        self.random.one_in(24).then_some(hog)
    }

    /// Serves a topic of the floods. In some processes, the handler is slow or hangs during the chaos.
    pub(super) async fn serve_flood(mut self, topic: &str) {
        let until = self.program.until;
        let steps = [0, 0, 200, 30_000].map(Duration::from_millis);
        let step = self.random.choose(&steps);

        let topic = self.cluster.byte_topic(topic).concurrency(1);
        let handler = |_, _| {
            let env = self.env.clone();
            async move {
                env.sleep(step.min(until.saturating_since(env.true_time()))).await;
                Ok(Bytes::new())
            }
        };
        let _ = topic.serve(handler).await;
    }

    /// Runs a hog once, at a random time during the chaos.
    pub(super) async fn hog_during_chaos(mut self, hog: Hog) {
        let left = self.program.until.saturating_since(self.env.true_time());
        let delay = Duration::from_millis(self.random.below(left.as_millis() as u64 / 2 + 1));
        self.env.sleep(delay).await;

        let left = self.program.until.saturating_since(self.env.true_time());
        let time = self.random.scaled_millis(500, 20_000).min(left);
        self.start_hog(hog, time);
    }

    /// Checks that a free lock, an entity and a topic still answer while a hog runs.
    pub(super) async fn check_bystander(&mut self, hog: Hog) -> Checked {
        self.start_hog(hog, CALM_HOG);
        self.env.sleep(CALM_HOG / 4).await;

        let key = format!("own {}", self.env);
        let lock = self.cluster.lock(&key).acquire().await.map(drop);
        let entity = self.add(&self.env.to_string()).await;
        let errors = self.request_at_once(&self.topic(), 1, 400).await;
        check!(
            HogSparesBystander,
            lock.is_ok() && entity.is_ok() && errors.is_empty(),
            "beside the hog {hog:?}, a lock gives {lock:?}, an entity {entity:?} and a topic {errors:?}"
        )?;

        self.env.sleep(CALM_HOG).await;
        Ok(())
    }

    /// Spawns the tasks of a hog, which end after `time`.
    fn start_hog(&mut self, hog: Hog, time: Duration) {
        self.begin_overload(Overload::Hog(hog));

        // Two hogs of a process want either the same locks and topic, or different ones.
        let name = self.random.choose(&FLOODS);
        let count = match hog {
            Hog::Waiters | Hog::Watches | Hog::Queries => CROWD,
            Hog::Broadcasts => BROADCASTS,
        };

        for number in 0..count {
            let user = self.fork();
            self.env.spawn(async move {
                user.env.timeout(time, user.be_greedy(hog, name, number)).await;
            });
        }
    }

    /// Runs one of a hog's tasks. Any error is a valid result.
    async fn be_greedy(&self, hog: Hog, name: &str, number: u64) {
        let cluster = &self.cluster;
        match hog {
            Hog::Waiters => {
                let _guard = cluster
                    .lock(format!("{name} {}", number % BUSY_KEYS))
                    .acquire()
                    .await;
                pending().await
            }
            Hog::Watches => {
                let _watch = call!(cluster.watch_lock(format!("{name} {number}"))).await;
                pending().await
            }
            Hog::Queries => {
                let _ = call!(cluster.lock_info(format!("{name} {number}"))).await;
            }
            Hog::Broadcasts => {
                self.env.sleep(Duration::from_millis(10 * number)).await;
                let message = vec![0; cluster.config().tuning.window_bytes / 2].into();
                let topic = cluster.byte_topic(name).timeout(Duration::from_secs(1));
                let _ = topic.cast_all(&message).await;
            }
        }
    }
}
