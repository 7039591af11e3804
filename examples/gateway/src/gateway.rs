//! What each gateway knows of the others. It does no I/O of its own, so it also runs in the simulator.

#[cfg(test)]
mod tests;

use quorate::status::MemberState;
use quorate::{Cluster, Member, Topic, WorkError};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

/// What a gateway tells the others about itself.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Card {
    pub port: u16,
    pub release: String,
    pub is_draining: bool,
    /// The version of the banner that this gateway has.
    pub banner: u64,
}

/// The one value that all gateways share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Banner {
    pub version: u64,
    pub text: String,
}

pub struct Gateway {
    cluster: Cluster,
    card: RefCell<Card>,
    banner: RefCell<Banner>,
    banners: Topic<(), Banner>,
}

/// Returns a member's card, unless it has none yet.
fn card_of(member: &Member) -> Option<Card> {
    serde_json::from_slice(&member.metadata).ok()
}

impl Gateway {
    pub fn new(cluster: Cluster, card: Card) -> Self {
        let gateway = Self {
            banners: cluster.topic("banner"),
            cluster,
            card: RefCell::new(card),
            banner: RefCell::default(),
        };
        gateway.update_card(|_| ());
        gateway
    }

    pub fn update_card(&self, change: impl FnOnce(&mut Card)) {
        let mut card = self.card.borrow_mut();
        change(&mut card);

        let json = serde_json::to_vec(&*card).expect("a card is plain data");
        self.cluster.set_metadata(json).expect("a card is short");
    }

    /// Returns the addresses of the other gateways that take requests, and would give the same answers.
    pub fn peers(&self) -> Vec<SocketAddr> {
        let address = |member: Member| {
            let card = card_of(&member)?;
            let is_up = member.state == MemberState::Alive && !member.leaving && !card.is_draining;
            let own = self.card.borrow();
            let is_current = card.release == own.release && card.banner >= own.banner;
            (is_up && is_current).then(|| SocketAddr::new(member.addr.ip(), card.port))
        };
        self.cluster.members().into_iter().filter_map(address).collect()
    }

    pub fn banner(&self) -> Banner {
        self.banner.borrow().clone()
    }

    /// Keeps a banner if it is newer than this gateway's, and announces its version.
    pub fn offer(&self, banner: Banner) {
        if banner.version > self.banner.borrow().version {
            self.update_card(|card| card.banner = banner.version);
            self.banner.replace(banner);
        }
    }

    /// Serves this gateway's banner, and fetches each newer one, until the node leaves.
    pub async fn share_banner(&self) -> Result<(), WorkError> {
        let fetch = async {
            let mut watch = self.cluster.watch_members();
            loop {
                // The timeout retries a request that has failed.
                let change = self.cluster.timeout(Duration::from_secs(1), watch.next()).await;
                if change == Some(None) {
                    return Ok(());
                }

                for member in self.cluster.members() {
                    if card_of(&member).is_some_and(|card| card.banner > self.banner.borrow().version)
                        && let Ok(banner) = self.banners.request(member.id, &()).await
                    {
                        self.offer(banner);
                    }
                }
            }
        };
        let serve = self.banners.serve(|(), _| async { Ok(self.banner()) });
        smol::future::or(serve, fetch).await
    }
}
