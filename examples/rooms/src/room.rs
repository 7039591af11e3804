//! The whole life of one room on its owner.

use crate::database::{Database, Message, Room, to_millis};
use futures_util::StreamExt;
use quorate::messages::HandlerError;
use quorate::{Cluster, Inbox, Subscribers};
use serde::{Deserialize, Serialize};

/// Maximum number of requests that share one transaction.
const BATCH: usize = 256;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Its reply is the saved message.
    Post(Message),
    /// Its first value is the number of messages so far, and each further value is a new message.
    Watch,
    /// Its reply is the number of visits.
    Visit,
    /// The alarm: a scheduled message is due.
    Wake,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    Count(i64),
    Message(Message),
}

pub async fn run(
    cluster: &Cluster,
    db: &Database,
    name: String,
    inbox: Inbox<Request, Response>,
) -> Result<(), HandlerError> {
    let mut room = db.load(name, inbox.lease().token()).await?;
    let (mut watchers, visits_before) = (Subscribers::new(), room.visits);
    // Group commit: all requests that have arrived during the last save share the next save.
    let mut batches = inbox.ready_chunks(BATCH);
    while let Some(batch) = batches.next().await {
        let (mut posts, mut new_watchers, mut alarms) = (Vec::new(), Vec::new(), Vec::new());
        for (request, reply) in batch {
            match request {
                Request::Post(message) => posts.push((message, reply)),
                Request::Watch => new_watchers.push(reply),
                // An earlier instance has created the row after this instance has looked. The next instance loads it.
                Request::Wake if !room.exists() => return Ok(()),
                // The alarm is not repeated while its reply exists.
                Request::Wake => alarms.push(reply),
                // A visit is counted only in memory. A crash or an error loses it, and a deployment does not.
                Request::Visit => {
                    room.visits += 1;
                    reply.send(Response::Count(room.visits));
                }
            }
        }
        if !posts.is_empty() || !alarms.is_empty() {
            let before = Some(room.messages);
            let new = Vec::from_iter(posts.iter().map(|(message, _)| message));
            let saved = save(db, &mut room, &new, to_millis(cluster.system_time())).await?;
            // Nobody learns of a message before it is saved, so even a crash loses no confirmed message.
            for message in saved.iter().filter(|message| message.number > before) {
                watchers.send(&Response::Message(message.clone()));
            }
            for (post, reply) in posts {
                let message = saved.iter().find(|message| message.id == post.id);
                reply.send(Response::Message(message.cloned().ok_or("a post was not saved")?));
            }
        }
        // They come last, because their first value has to include this batch.
        for reply in new_watchers {
            watchers.add(reply, &Response::Count(room.messages));
        }
    }
    if room.visits != visits_before {
        db.save(&mut room, &[]).await?;
    }
    Ok(())
}

/// Saves the posts whose ids are new, and numbers the messages that are due. Returns all these messages as they are saved.
async fn save(
    db: &Database,
    room: &mut Room,
    posts: &[&Message],
    now: i64,
) -> Result<Vec<Message>, HandlerError> {
    let ids = Vec::from_iter(posts.iter().map(|post| &*post.id));
    let mut messages = db.find(room, &ids, now).await?;
    for &post in posts {
        if !messages.iter().any(|known| known.id == post.id) {
            messages.push(Message {
                due: post.due.max(now),
                number: None,
                ..post.clone()
            });
        }
    }
    for message in &mut messages {
        if message.number.is_none() && message.due <= now {
            room.messages += 1;
            message.number = Some(room.messages);
        }
    }
    // An alarm can be stale.
    if !messages.is_empty() {
        db.save(room, &messages).await?;
    }
    Ok(messages)
}
