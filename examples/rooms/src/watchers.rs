//! The clients that are watching a room, and their names.

use crate::room::Response;
use quorate::{Reply, SubscriberId, Subscribers};
use std::collections::BTreeMap;

/// The maximum number of names in a room, which bounds the first value of a subscription. Further people can
/// watch, but are not listed.
const MAX_PEOPLE: usize = 500;

/// Presence is never saved. When a room moves, its watchers subscribe again, and so rebuild the list.
pub struct Watchers {
    subscribers: Subscribers<Response>,
    names: BTreeMap<SubscriberId, String>,
    /// How many subscriptions each name has. Someone with two tabs is listed once.
    people: BTreeMap<String, usize>,
}

impl Watchers {
    pub fn new() -> Self {
        Self {
            subscribers: Subscribers::with_presence(),
            names: BTreeMap::new(),
            people: BTreeMap::new(),
        }
    }

    /// Adds a watcher to a room that has this many messages.
    pub fn add(&mut self, reply: Reply<Response>, name: Option<String>, messages: i64) {
        let people = self.people.keys().cloned().collect();
        let id = self
            .subscribers
            .add(reply, &Response::Welcome { messages, people });

        let Some(name) = name else {
            return;
        };
        if !self.people.contains_key(&name) {
            if self.people.len() == MAX_PEOPLE {
                return;
            }
            self.subscribers.send(&Response::Joined(name.clone()));
        }

        *self.people.entry(name.clone()).or_default() += 1;
        self.names.insert(id, name);
    }

    pub fn send(&self, value: &Response) {
        self.subscribers.send(value);
    }

    /// Waits until a watcher has left, and tells the others. Cancel safe.
    pub async fn handle_departure(&mut self) {
        let id = self.subscribers.left().await;
        let Some(name) = self.names.remove(&id) else {
            return;
        };
        let Some(subscriptions) = self.people.get_mut(&name) else {
            return;
        };

        *subscriptions -= 1;
        if *subscriptions == 0 {
            self.people.remove(&name);
            self.subscribers.send(&Response::Left(name));
        }
    }
}
