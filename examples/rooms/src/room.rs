//! The life of one room on its owner, from the load to the last save.

use crate::database::{Database, MAX_DUE, Message, Room, to_millis};
use crate::watchers::Watchers;
use futures_util::StreamExt;
use quorate::messages::HandlerError;
use quorate::{Cluster, Inbox};
use serde::{Deserialize, Serialize};

/// Maximum number of requests that share one transaction.
const BATCH: usize = 256;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Posts a message. The reply is the message as it was saved.
    Post(Message),
    /// Subscribes to the room. The first value is [`Response::Welcome`].
    Watch { user: Option<String> },
    /// Counts a visit. The reply is the number of visits.
    Visit,
    /// The alarm: a scheduled message is due.
    Wake,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    Visits(i64),
    Message(Message),
    /// The number of messages so far, and who is in the room.
    Welcome {
        messages: i64,
        people: Vec<String>,
    },
    Joined(String),
    Left(String),
}

/// Loads a room, answers requests until its inbox closes, and saves it.
pub async fn run(
    cluster: &Cluster,
    db: &Database,
    name: String,
    inbox: Inbox<Request, Response>,
) -> Result<(), HandlerError> {
    let mut room = db.load(name, inbox.lease().token()).await?;
    let mut watchers = Watchers::new();
    let visits_before = room.visits;

    // Group commit: all requests that arrived during one save share the next.
    let mut batches = inbox.ready_chunks(BATCH);
    loop {
        let batch = tokio::select! {
            batch = batches.next() => batch,
            () = watchers.handle_departure() => continue,
        };
        let Some(batch) = batch else {
            break;
        };

        let mut posts = Vec::new();
        let mut new_watchers = Vec::new();
        let mut alarms = Vec::new();
        for (request, reply) in batch {
            match request {
                Request::Post(message) => posts.push((message, reply)),
                Request::Watch { user } => new_watchers.push((user, reply)),
                // An earlier instance created the row after this one looked for it. Stop, so that the next
                // instance loads it.
                Request::Wake if !room.exists() => return Ok(()),
                // Holding on to the reply keeps the alarm from being retried during the save.
                Request::Wake => alarms.push(reply),
                // Only a message creates a room, or anyone could fill the table by guessing names.
                Request::Visit if !room.exists() => reply.send(Response::Visits(0)),
                // A visit is counted only in memory. A crash or an error loses it, but a deployment does not.
                Request::Visit => {
                    room.visits += 1;
                    reply.send(Response::Visits(room.visits));
                }
            }
        }

        let now = to_millis(cluster.system_time());
        if !alarms.is_empty() {
            wake(db, &mut room, &watchers, now).await?;
        }

        if !posts.is_empty() {
            let messages: Vec<&Message> = posts.iter().map(|(message, _)| message).collect();
            let saved = post(db, &mut room, &watchers, &messages, now).await?;

            for (post, reply) in posts {
                let message = saved.iter().find(|message| message.id == post.id);
                reply.send(Response::Message(message.cloned().ok_or("a post was not saved")?));
            }
        }

        // New watchers come last, because their first value has to include this batch.
        for (user, reply) in new_watchers {
            watchers.add(reply, user, room.messages);
        }
    }

    if room.visits != visits_before {
        db.save(&mut room, &[]).await?;
    }
    Ok(())
}

/// Publishes the scheduled messages that are due.
async fn wake(db: &Database, room: &mut Room, watchers: &Watchers, now: i64) -> Result<(), HandlerError> {
    loop {
        // The attempt is on record before the work starts, in case the work kills this process.
        let mut due = db.begin_attempt(room, now).await?;
        publish(db, room, watchers, &mut due, now).await?;

        if due.len() < MAX_DUE {
            return Ok(());
        }
    }
}

/// Saves the posts whose ids are new. Returns all posts as they are saved.
async fn post(
    db: &Database,
    room: &mut Room,
    watchers: &Watchers,
    posts: &[&Message],
    now: i64,
) -> Result<Vec<Message>, HandlerError> {
    let ids: Vec<&str> = posts.iter().map(|post| post.id.as_str()).collect();
    let mut saved = db.find(room, &ids).await?;

    // A post with a known id is a retry, and adds nothing.
    let mut new: Vec<Message> = Vec::new();
    for &post in posts {
        if !saved.iter().chain(&new).any(|known| known.id == post.id) {
            new.push(Message {
                due: post.due.max(now),
                number: None,
                ..post.clone()
            });
        }
    }

    publish(db, room, watchers, &mut new, now).await?;
    saved.extend(new);
    Ok(saved)
}

/// Saves messages, and lets those that are due appear in the room.
async fn publish(
    db: &Database,
    room: &mut Room,
    watchers: &Watchers,
    messages: &mut [Message],
    now: i64,
) -> Result<(), HandlerError> {
    // A stale alarm and a retried post have nothing to save.
    if messages.is_empty() {
        return Ok(());
    }

    // A message appears by getting its number.
    for message in messages.iter_mut().filter(|message| message.due <= now) {
        room.messages += 1;
        message.number = Some(room.messages);
    }
    db.save(room, messages).await?;

    // Nobody hears of a message until it is saved, so not even a crash loses a confirmed message.
    for message in messages.iter().filter(|message| message.number.is_some()) {
        watchers.send(&Response::Message(message.clone()));
    }
    Ok(())
}
