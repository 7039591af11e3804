//! The life of one room on its owner, from the load to the last save.

use crate::database::{Database, Message, Room, to_millis};
use futures_util::StreamExt;
use quorate::messages::HandlerError;
use quorate::{Cluster, Inbox, Subscribers};
use serde::{Deserialize, Serialize};

/// Maximum number of requests that share one transaction.
const BATCH: usize = 256;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Posts a message. The reply is the message as it was saved.
    Post(Message),
    /// Subscribes to the room. The first value is the number of messages so far, and each later one is a new
    /// message.
    Watch,
    /// Counts a visit. The reply is the number of visits.
    Visit,
    /// The alarm: a scheduled message is due.
    Wake,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    Count(i64),
    Message(Message),
}

/// Loads a room, answers requests until its inbox closes, and saves it.
pub async fn run(
    cluster: &Cluster,
    db: &Database,
    name: String,
    inbox: Inbox<Request, Response>,
) -> Result<(), HandlerError> {
    let mut room = db.load(name, inbox.lease().token()).await?;
    let mut watchers = Subscribers::new();
    let visits_before = room.visits;

    // Group commit: all requests that arrived during one save share the next.
    let mut batches = inbox.ready_chunks(BATCH);
    while let Some(batch) = batches.next().await {
        let mut posts = Vec::new();
        let mut new_watchers = Vec::new();
        let mut alarms = Vec::new();
        for (request, reply) in batch {
            match request {
                Request::Post(message) => posts.push((message, reply)),
                Request::Watch => new_watchers.push(reply),
                // An earlier instance created the row after this one looked for it. Stop, so that the next
                // instance loads it.
                Request::Wake if !room.exists() => return Ok(()),
                // Holding on to the reply keeps the alarm from being retried during the save.
                Request::Wake => alarms.push(reply),
                // A visit is counted only in memory. A crash or an error loses it, but a deployment does not.
                Request::Visit => {
                    room.visits += 1;
                    reply.send(Response::Count(room.visits));
                }
            }
        }

        if !posts.is_empty() || !alarms.is_empty() {
            let before = Some(room.messages);
            let new: Vec<&Message> = posts.iter().map(|(message, _)| message).collect();
            let saved = save(db, &mut room, &new, to_millis(cluster.system_time())).await?;

            // Nobody hears of a message until it is saved, so not even a crash loses a confirmed message.
            for message in saved.iter().filter(|message| message.number > before) {
                watchers.send(&Response::Message(message.clone()));
            }
            for (post, reply) in posts {
                let message = saved.iter().find(|message| message.id == post.id);
                reply.send(Response::Message(message.cloned().ok_or("a post was not saved")?));
            }
        }

        // New watchers come last, because their first value has to include this batch.
        for reply in new_watchers {
            watchers.add(reply, &Response::Count(room.messages));
        }
    }

    if room.visits != visits_before {
        db.save(&mut room, &[]).await?;
    }
    Ok(())
}

/// Saves the posts whose ids are new, and numbers the messages that are due. Returns all of them as saved.
async fn save(
    db: &Database,
    room: &mut Room,
    posts: &[&Message],
    now: i64,
) -> Result<Vec<Message>, HandlerError> {
    let ids: Vec<&str> = posts.iter().map(|post| post.id.as_str()).collect();
    let mut messages = db.find(room, &ids, now).await?;

    // A post with a known id is a retry, and adds nothing.
    for &post in posts {
        if !messages.iter().any(|known| known.id == post.id) {
            messages.push(Message {
                due: post.due.max(now),
                number: None,
                ..post.clone()
            });
        }
    }

    // A message appears in the room by getting its number.
    for message in &mut messages {
        if message.number.is_none() && message.due <= now {
            room.messages += 1;
            message.number = Some(room.messages);
        }
    }

    // After a stale alarm, there may be nothing to save.
    if !messages.is_empty() {
        db.save(room, &messages).await?;
    }
    Ok(messages)
}
