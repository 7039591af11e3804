//! The entity: a board to which clients add lines.

use quorate::messages::HandlerError;
use quorate::{Inbox, Subscribers};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};

/// A board keeps only its latest lines, so that a snapshot always fits into one message.
const MAX_LINES: usize = 500;

/// What a client sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Edit {
    /// Each client numbers its edits from 1, and keeps an edit's number when it sends it again.
    pub seq: u64,
    pub text: String,
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Watch { client: String },
    Edit { client: String, edit: Edit },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event {
    /// Replaces the client's copy of the board. It contains that client's edits up to `seq`.
    Snapshot { lines: VecDeque<String>, seq: u64 },
    /// A new line. For its author, this is also the confirmation.
    Added { client: String, edit: Edit },
    /// The reply to an edit: the number of the client's last edit that the board has saved.
    Saved { seq: u64 },
}

#[derive(Clone, Default)]
struct Board {
    lines: VecDeque<String>,
    /// The number of each client's last edit. It is saved with the lines, so that the next owner knows it.
    last_seq: BTreeMap<String, u64>,
}

impl Board {
    fn last_seq(&self, client: &str) -> u64 {
        self.last_seq.get(client).copied().unwrap_or(0)
    }

    fn apply(&mut self, client: &str, edit: &Edit) {
        if self.lines.len() == MAX_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back(edit.text.clone());
        self.last_seq.insert(client.into(), edit.seq);
    }
}

/// Stands in for a database. A real one needs a fence, as in `examples/rooms`.
#[derive(Default)]
pub struct Store {
    boards: Mutex<BTreeMap<String, Board>>,
}

impl Store {
    async fn load(&self, name: &str) -> Result<Board, HandlerError> {
        let boards = self.boards.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(boards.get(name).cloned().unwrap_or_default())
    }

    async fn save(&self, name: &str, board: &Board) -> Result<(), HandlerError> {
        let mut boards = self.boards.lock().unwrap_or_else(PoisonError::into_inner);
        boards.insert(name.into(), board.clone());
        Ok(())
    }
}

pub async fn run(store: &Store, name: String, mut inbox: Inbox<Request, Event>) -> Result<(), HandlerError> {
    let mut board = store.load(&name).await?;
    let mut watchers = Subscribers::new();

    while let Some((request, reply)) = inbox.next().await {
        match request {
            Request::Watch { client } => {
                let lines = board.lines.clone();
                let seq = board.last_seq(&client);
                watchers.add(reply, &Event::Snapshot { lines, seq });
            }
            Request::Edit { client, edit } => {
                // A lower number is a retry, and a higher one would leave a gap.
                if edit.seq == board.last_seq(&client) + 1 {
                    board.apply(&client, &edit);
                    store.save(&name, &board).await?;

                    let client = client.clone();
                    watchers.send(&Event::Added { client, edit });
                }

                let seq = board.last_seq(&client);
                reply.send(Event::Saved { seq });
            }
        }
    }
    Ok(())
}
