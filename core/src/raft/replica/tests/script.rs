//! The language of the traces.
//!
//! A trace is a list of commands, one on each line. The indented lines below a command are its output:
//! messages that were sent (`+`), lost (`-`) or delivered (`a>b`), and changes in the state of the processes.
//! Lines that begin with `#` are comments.
//!
//! A letter names a process: `a` is also its first replica, `a.1` its second one, and `a/1` the group of its
//! first bootstrap attempt. `2:5` is the entry with index 5, of term 2.
//!
//! | command | effect |
//! |---|---|
//! | `nodes 3 [voters] [log L] [piece B]` | starts 3 voters and sets the rules |
//! | | `voters`: the setting `voters` in place of `cluster_size` |
//! | | `log`: compaction above L entries; `piece`: snapshot pieces of B bytes |
//! | `start d`, `observer o`, `crash a` | starts a voter, starts an observer, ends a process |
//! | `stand a`, `withdraw a` | `a` becomes a bootstrap candidate, or gives up |
//! | `request a [b..]` | `a` requests bootstrap votes, from all others if none is named |
//! | `retract a b` | `a` removes the bootstrap vote of `b` |
//! | `found a` | `a` creates its group |
//! | `floor a N` | raises the floor of `a` |
//! | `busy b`, `fresh b` | `b` may not, or may, vote for bootstrap candidates |
//! | `heard b`, `unheard b` | `b` is, or is not, in contact with a leader |
//! | `precampaign a`, `campaign a` | `a` starts a pre-vote or an election |
//! | `transfer a`, `stepdown a` | `a` transfers its leadership, or stops leading |
//! | `heartbeat a`, `round a` | begins a quorum round, prints the newest complete one |
//! | `resend a` | `a` sends snapshot pieces again if none arrived since the last `resend` |
//! | `propose a` | the leader `a` appends an entry without effect |
//! | `count a` | the leader `a` appends an entry that increments the counter |
//! | `learner a d`, `unlearner a d` | the leader `a` starts, or stops, sending its log to `d` |
//! | `fill a d`, `empty a c` | the leader `a` gives `d` a seat, or empties the seat of `c` |
//! | `open a`, `opens a` | the leader `a` appends `Open`, or prints when it may |
//! | `abandon a` | `a` abandons its group and continues as its next replica |
//! | `tick MS` | advances the clock of all processes |
//! | `deliver` | delivers all messages in flight, and all that follow from them |
//! | `deliver *`, `deliver a>b [N]` | delivers only those in flight now: all, those on one link, or the Nth there |
//! | `drop [a>b [N]]`, `twice [a>b [N]]` | loses, or duplicates, the same choice of messages |
//! | `settle` | like `deliver`, without messages in the output |
//! | `cut a..`, `heal` | loses all later messages from and to these processes, until `heal` |
//! | `forge a>b F S.. [term T] [base B]` | `a` sends `b` the `Bootstrap` of `F/1` with the seats `S`, as if it led |
//! | `show a`, `log a`, `pending` | prints the state of `a`, its log, or the messages in flight |

use super::super::*;
use super::counter::Counter;
use crate::base::Duration;
use crate::raft::Founders;
use crate::raft::codec::{put_envelope, read_envelope};
use crate::raft::seats::SeatChange;
use crate::wire::{MAX_FRAME_BODY, Tagged as _};
use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Write as _;

/// Maximum number of deliveries in one command. Every trace needs fewer, unless messages go in circles.
const MAX_DELIVERIES: usize = 1000;

struct Process {
    replica: Counter,
    observed: Observations,
}

pub(super) struct World {
    now: Instant,
    rules: Rules,
    processes: BTreeMap<char, Process>,
    cut: BTreeSet<char>,
    in_flight: VecDeque<Envelope>,
    /// Whether messages are left out of the output.
    quiet: bool,
    out: String,
}

/// Runs a trace. Returns its commands and comments with the new output.
pub(super) fn run(text: &str) -> String {
    let mut world = World::new();
    let mut result = String::new();
    for line in text.lines() {
        if line.starts_with(' ') {
            continue;
        }
        result.push_str(line);
        result.push('\n');
        if !line.is_empty() && !line.starts_with('#') {
            world.out.clear();
            world.command(line);
            result.push_str(&world.out);
        }
    }
    result
}

fn node(name: char) -> NodeId {
    NodeId::from_bytes([name as u8; 16])
}

fn node_name(id: NodeId) -> char {
    id.to_bytes()[0] as char
}

fn raft_id(raft_id: RaftId) -> String {
    match raft_id.generation {
        0 => node_name(raft_id.node).to_string(),
        generation => format!("{}.{generation}", node_name(raft_id.node)),
    }
}

fn group(group: GroupId) -> String {
    format!("{}/{}", raft_id(group.creator), group.attempt)
}

fn raft_ids(raft_ids: impl IntoIterator<Item = RaftId>) -> String {
    let names: Vec<String> = raft_ids.into_iter().map(raft_id).collect();
    names.join(" ")
}

fn position(position: Position) -> String {
    format!("{}:{}", position.term, position.index)
}

fn command(command: &Command) -> String {
    match command {
        Command::Bootstrap(bootstrap) => format!(
            "Bootstrap({} seats {} base {})",
            group(bootstrap.group),
            raft_ids(bootstrap.seats.iter()),
            bootstrap.token_base
        ),
        Command::Noop => "Noop".into(),
        Command::Seat(SeatChange::Fill(seat)) => format!("Fill({})", raft_id(*seat)),
        Command::Seat(SeatChange::Empty(seat)) => format!("Empty({})", raft_id(*seat)),
        Command::Data(_) => "Count".into(),
        Command::Open => "Open".into(),
    }
}

const fn yes_or_no(granted: bool) -> &'static str {
    if granted { "yes" } else { "no" }
}

fn name(message: &Message) -> &'static str {
    match message {
        Message::BootstrapRequest => "BootstrapRequest",
        Message::BootstrapVote { .. } => "BootstrapVote",
        Message::PreVote { .. } => "PreVote",
        Message::PreVoteReply { .. } => "PreVoteReply",
        Message::RequestVote { .. } => "RequestVote",
        Message::Vote { .. } => "Vote",
        Message::Append { .. } => "Append",
        Message::AppendReply { .. } => "AppendReply",
        Message::Snapshot { .. } => "Snapshot",
        Message::SnapshotReply { .. } => "SnapshotReply",
        Message::TimeoutNow { .. } => "TimeoutNow",
        Message::Mandate { .. } => "Mandate",
    }
}

fn message(message: &Message) -> String {
    let text = match message {
        Message::BootstrapRequest => String::new(),
        Message::BootstrapVote { floor } => format!("floor {floor}"),
        Message::PreVote { term, last } | Message::RequestVote { term, last } => {
            format!("term {term} last {}", position(*last))
        }
        Message::PreVoteReply { term, granted } | Message::Vote { term, granted } => {
            format!("term {term} {}", yes_or_no(*granted))
        }
        Message::Append {
            term,
            prev,
            entries,
            commit,
            round,
        } => {
            let mut text = format!(
                "term {term} commit {commit} round {round} after {}",
                position(*prev)
            );
            for (index, entry) in (prev.index + 1..).zip(entries) {
                let _ = write!(text, ", {}:{index} {}", entry.term, command(&entry.command));
            }
            text
        }
        Message::AppendReply {
            term,
            index,
            matched,
            round,
        } => {
            let matched = if *matched { "matched" } else { "try after" };
            format!("term {term} {matched} {index} round {round}")
        }
        Message::Snapshot {
            term,
            last,
            offset,
            total,
            data,
            round,
        } => {
            let end = *offset as usize + data.len();
            format!(
                "term {term} last {} bytes {offset}..{end} of {total} round {round}",
                position(*last)
            )
        }
        Message::SnapshotReply {
            term,
            last,
            received,
            round,
        } => format!(
            "term {term} last {} has {received} round {round}",
            position(*last)
        ),
        Message::TimeoutNow { term } | Message::Mandate { term, .. } => format!("term {term}"),
    };
    format!("{} {text}", name(message)).trim_end().to_owned()
}

fn link(envelope: &Envelope) -> String {
    format!("{}>{}", raft_id(envelope.from), raft_id(envelope.to))
}

fn envelope_text(envelope: &Envelope) -> String {
    format!(
        "{} [{}] {}",
        link(envelope),
        group(envelope.group),
        message(&envelope.message)
    )
}

/// Returns the state of a replica as labels and values.
fn state(replica: &Counter) -> Vec<(&'static str, String)> {
    let none = || "none".to_owned();
    let candidacy = replica.candidacy().current();
    let role = match replica.role() {
        None => none(),
        Some(RaftRole::Follower { leader: None }) => "follows nobody".into(),
        Some(RaftRole::Follower { leader: Some(leader) }) => format!("follows {}", raft_id(*leader)),
        Some(RaftRole::PreCandidate { granted }) => {
            format!("pre-candidate ({})", raft_ids(granted.iter().copied()))
        }
        Some(RaftRole::Candidate { granted }) => {
            format!("candidate ({})", raft_ids(granted.iter().copied()))
        }
        Some(RaftRole::Leader(_)) => "leads".into(),
    };
    let log = replica.log();
    let gate = if replica.has_opened() {
        "open"
    } else {
        "never opened"
    };

    Vec::from([
        ("replica", raft_id(replica.id())),
        (
            "stands",
            candidacy.map_or_else(none, |(attempt, votes)| {
                format!("{}/{attempt} ({})", raft_id(replica.id()), raft_ids(votes))
            }),
        ),
        ("group", replica.group().map_or_else(none, group)),
        ("term", replica.term().to_string()),
        ("vote", replica.vote().map_or_else(none, raft_id)),
        ("role", role),
        ("log", log.map_or_else(none, |log| position(log.last()))),
        (
            "snapshot",
            log.and_then(Log::snapshot).map_or_else(none, |snapshot| {
                let kept = log.map_or(0, Log::first_index);
                format!("{}, entries from {kept}", position(snapshot.last))
            }),
        ),
        ("commit", replica.commit().to_string()),
        (
            "seats",
            replica.seats().map_or_else(none, |seats| raft_ids(seats.iter())),
        ),
        ("gate", gate.into()),
        ("floor", replica.floor().to_string()),
        ("counter", replica.value.to_string()),
    ])
}

impl World {
    fn new() -> Self {
        Self {
            now: Instant::from_millis(1000),
            rules: Rules {
                cluster_size: 0,
                has_names: false,
                grace: Duration::from_secs(30),
                log_limit: 100,
                snapshot_piece: 1024,
            },
            processes: BTreeMap::new(),
            cut: BTreeSet::new(),
            in_flight: VecDeque::new(),
            quiet: false,
            out: String::new(),
        }
    }

    fn print(&mut self, depth: usize, text: &str) {
        let _ = writeln!(self.out, "{:width$}{text}", "", width = 2 * depth);
    }

    fn process(&mut self, name: char) -> &mut Process {
        let process = self.processes.get_mut(&name);
        process.unwrap_or_else(|| panic!("no process {name}"))
    }

    /// Returns the current replica of a process, or its first one if the process does not run.
    fn raft_id_of(&self, name: char) -> RaftId {
        let process = self.processes.get(&name);
        process.map_or_else(|| RaftId::first(node(name)), |process| process.replica.id())
    }

    fn start(&mut self, name: char, eligible: bool) {
        let process = Process {
            replica: Counter::new(Replica::new(self.rules, node(name), eligible)),
            observed: Observations {
                fresh: true,
                leader_contact: false,
            },
        };
        assert!(
            self.processes.insert(name, process).is_none(),
            "{name} runs already"
        );
    }

    /// Calls `f` for a process, and writes the changes and messages that follow to the output.
    fn with_replica<T>(
        &mut self,
        name: char,
        depth: usize,
        f: impl FnOnce(&mut Counter, Instant, Observations, &mut Vec<Envelope>) -> T,
    ) -> T {
        let now = self.now;
        let process = self.process(name);
        let before = state(&process.replica);

        let mut output = Vec::new();
        let result = f(&mut process.replica, now, process.observed, &mut output);
        process.replica.flush(&mut output);

        let after = state(&process.replica);
        let changes: Vec<String> = before
            .iter()
            .zip(&after)
            .filter(|(before, after)| before != after)
            .map(|(_, (label, value))| match *label {
                "role" => value.clone(),
                label => format!("{label} {value}"),
            })
            .collect();
        if !changes.is_empty() {
            self.print(depth, &format!("{name}: {}", changes.join(", ")));
        }

        for envelope in output {
            self.send(&envelope, depth);
        }
        result
    }

    /// Encodes and decodes a message, then puts it in flight.
    fn send(&mut self, envelope: &Envelope, depth: usize) {
        let mut body = Vec::new();
        put_envelope(&mut body, envelope);
        assert!(
            body.len() <= MAX_FRAME_BODY,
            "{envelope:?} has {} bytes",
            body.len()
        );
        let kind = envelope.message.tag();
        let read = read_envelope(envelope.from.node, envelope.to.node, kind, &body);
        let read = read.unwrap_or_else(|| panic!("{envelope:?} cannot be read"));
        assert_eq!(read, *envelope);
        let isolated = [read.from, read.to].map(|raft_id| self.cut.contains(&node_name(raft_id.node)));
        let lost = isolated.contains(&true);
        if !self.quiet {
            self.print(
                depth,
                &format!("{} {}", if lost { "-" } else { "+" }, envelope_text(&read)),
            );
        }
        if !lost {
            self.in_flight.push_back(read);
        }
    }

    /// Removes messages in flight: those on one link, or on all if `on_link` is `None`. With `nth`, only that
    /// one of them, counted from 1.
    fn take_messages(&mut self, on_link: Option<(char, char)>, nth: Option<u64>) -> Vec<Envelope> {
        let mut count = 0;
        let chosen = |envelope: &Envelope| {
            let link = (node_name(envelope.from.node), node_name(envelope.to.node));
            let matches = on_link.is_none_or(|on_link| on_link == link);
            count += u64::from(matches);
            matches && nth.is_none_or(|nth| nth == count)
        };
        let (removed, rest): (Vec<_>, Vec<_>) = self.in_flight.drain(..).partition(chosen);
        self.in_flight = rest.into();
        removed
    }

    fn deliver(&mut self, envelope: &Envelope) {
        let to = node_name(envelope.to.node);
        let text = format!("{} {}", link(envelope), name(&envelope.message));
        let alive = self.processes.contains_key(&to);
        if !self.quiet {
            self.print(1, &if alive { text } else { format!("- {text}") });
        }
        if alive {
            let depth = if self.quiet { 1 } else { 2 };
            self.with_replica(to, depth, |replica, now, observed, out| {
                replica.receive(now, envelope, observed, out)
            });
        }
    }

    fn deliver_all(&mut self) {
        let mut remaining = MAX_DELIVERIES;
        while let Some(envelope) = self.in_flight.pop_front() {
            remaining = remaining.checked_sub(1).expect("messages without end");
            self.deliver(&envelope);
        }
    }

    fn command(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let names: Vec<char> = words[1..]
            .iter()
            .filter(|word| word.len() == 1 && word.starts_with(|c: char| c.is_ascii_lowercase()))
            .filter_map(|word| word.chars().next())
            .collect();
        let numbers: Vec<u64> = words.iter().filter_map(|word| word.parse().ok()).collect();
        let on_link = words.iter().find_map(|word| {
            let (from, to) = word.split_once('>')?;
            Some((from.parse().ok()?, to.parse().ok()?))
        });
        let option = |key: &str| {
            let index = words.iter().position(|&word| word == key)?;
            words.get(index + 1)?.parse::<usize>().ok()
        };

        match words[0] {
            "nodes" => {
                self.rules.cluster_size = numbers[0] as u8;
                if words.contains(&"voters") {
                    self.rules.has_names = true;
                }
                self.rules.log_limit = option("log").unwrap_or(self.rules.log_limit);
                self.rules.snapshot_piece = option("piece").unwrap_or(self.rules.snapshot_piece);
                ('a'..)
                    .take(numbers[0] as usize)
                    .for_each(|name| self.start(name, true));
            }
            "start" => self.start(names[0], true),
            "observer" => self.start(names[0], false),
            "crash" => assert!(self.processes.remove(&names[0]).is_some()),
            "tick" => self.now += Duration::from_millis(numbers[0]),
            "floor" => self.process(names[0]).replica.raise_floor(numbers[0]),
            "busy" => self.process(names[0]).observed.fresh = false,
            "fresh" => self.process(names[0]).observed.fresh = true,
            "heard" => self.process(names[0]).observed.leader_contact = true,
            "unheard" => self.process(names[0]).observed.leader_contact = false,
            "cut" => self.cut.extend(names),
            "heal" => self.cut.clear(),
            "settle" => {
                self.quiet = true;
                self.deliver_all();
                self.quiet = false;
            }
            "deliver" if on_link.is_none() && !words.contains(&"*") => self.deliver_all(),
            "deliver" => self
                .take_messages(on_link, numbers.first().copied())
                .iter()
                .for_each(|envelope| self.deliver(envelope)),
            "drop" => {
                for envelope in self.take_messages(on_link, numbers.first().copied()) {
                    self.print(1, &format!("- {} {}", link(&envelope), name(&envelope.message)));
                }
            }
            "twice" => {
                let messages = self.take_messages(on_link, numbers.first().copied());
                let copies = messages
                    .into_iter()
                    .flat_map(|envelope| [envelope.clone(), envelope]);
                self.in_flight.extend(copies);
            }
            "forge" => {
                let creator = RaftId::first(node(names[0]));
                let group = GroupId { creator, attempt: 1 };
                let bootstrap = Bootstrap {
                    group,
                    seats: names[1..].iter().map(|&name| self.raft_id_of(name)).collect(),
                    token_base: option("base").unwrap_or(0) as u64,
                    founders: Founders::Quorum,
                };

                let (from, to) = on_link.expect("the command names a sender and a receiver");
                let envelope = Envelope {
                    group,
                    from: self.process(from).replica.id(),
                    to: self.process(to).replica.id(),
                    message: Message::Append {
                        term: option("term").unwrap_or(1) as u64,
                        prev: Position::default(),
                        entries: Vec::from([Entry {
                            term: 1,
                            command: Command::Bootstrap(bootstrap),
                        }]),
                        commit: 0,
                        round: 1,
                    },
                };
                self.send(&envelope, 1);
            }
            "pending" => {
                let texts: Vec<String> = self.in_flight.iter().map(envelope_text).collect();
                texts.iter().for_each(|text| self.print(1, text));
            }
            "show" => {
                let fields = state(&self.process(names[0]).replica);
                fields
                    .iter()
                    .for_each(|(label, value)| self.print(1, &format!("{label}: {value}")));
            }
            "log" => {
                let entries: Vec<String> =
                    self.process(names[0]).replica.log().map_or_else(Vec::new, |log| {
                        let show = |(index, entry): (Index, &Entry)| {
                            format!("{}:{index} {}", entry.term, command(&entry.command))
                        };
                        log.iter().map(show).collect()
                    });
                entries.iter().for_each(|text| self.print(1, text));
            }
            _ => {
                let result = self.decide(words[0], &names);
                if let Some(result) = result {
                    self.print(1, &result);
                }
            }
        }
    }

    /// Makes a decision for the owner of a replica. Returns its result, unless the state changes show it.
    fn decide(&mut self, verb: &str, names: &[char]) -> Option<String> {
        let me = names[0];
        let other = names.get(1).map(|&name| self.raft_id_of(name));
        let others: Vec<RaftId> = match other {
            Some(_) => names[1..].iter().map(|&name| self.raft_id_of(name)).collect(),
            None => {
                let others = self.processes.values().map(|process| process.replica.id());
                others.filter(|other| other.node != node(me)).collect()
            }
        };

        let no_unless = |done: bool| (!done).then(|| "no".to_owned());
        self.with_replica(me, 1, |replica, now, _, out| match verb {
            "stand" => no_unless(replica.start_bootstrap()),
            "request" => {
                others
                    .iter()
                    .for_each(|&other| replica.request_bootstrap_vote(other, out));
                None
            }
            "retract" => {
                replica.remove_vote(other?);
                None
            }
            "withdraw" => {
                replica.withdraw();
                None
            }
            "found" => match replica.create_group(now, 0, Founders::Quorum, out) {
                Ok(_) => None,
                Err(error) => Some(format!("{error:?}")),
            },
            "precampaign" => {
                replica.pre_campaign(out);
                None
            }
            "campaign" => {
                replica.campaign(out);
                None
            }
            "transfer" => {
                let seats: Vec<RaftId> = replica.seats().into_iter().flat_map(Seats::iter).collect();
                no_unless(replica.transfer(&seats, out).is_some())
            }
            "stepdown" => {
                replica.step_down();
                None
            }
            "heartbeat" => no_unless(replica.heartbeat(out) > 0),
            "resend" => {
                replica.resend_snapshots();
                None
            }
            "round" => Some(replica.completed_round().to_string()),
            "propose" => no_unless(replica.append(Command::Noop).is_some()),
            "count" => no_unless(replica.increment().is_some()),
            "learner" => {
                replica.add_learner(other?, out);
                None
            }
            "unlearner" => {
                replica.remove_learner(other?);
                None
            }
            "fill" => no_unless(replica.fill_seat(other?)),
            "empty" => no_unless(replica.empty_seat(other?, out)),
            "open" => no_unless(replica.open(now)),
            "opens" => Some(match replica.opens_at() {
                None => "never".to_owned(),
                Some(at) if at <= now => "now".to_owned(),
                Some(at) => format!("in {} ms", (at - now).as_millis()),
            }),
            "abandon" => {
                replica.abandon();
                None
            }
            _ => panic!("no such command: {verb}"),
        })
    }
}
