//! Process groups that a command has created, for example with timeout(1).

use nix::unistd::{Pid, getpgid, getpgrp, getpid, getsid};
use std::collections::BTreeSet;
use std::fs;

/// Returns the groups of the descendants of this process, except its own group. Daemons have another session, and are
/// left out. The result is empty on systems without the `/proc` of Linux.
pub(super) fn of_descendants() -> BTreeSet<Pid> {
    let session = getsid(None);
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<(Pid, Pid)> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .map(Pid::from_raw)
        .filter(|&pid| getsid(Some(pid)) == session)
        .filter_map(|pid| Some((pid, parent_of(pid)?)))
        .collect();
    let mut family = BTreeSet::from([getpid()]);
    while let Some(index) = others.iter().position(|(_, parent)| family.contains(parent)) {
        family.insert(others.swap_remove(index).0);
    }
    let groups = family.into_iter().filter_map(|pid| getpgid(Some(pid)).ok());
    // For `killpg`, 0 and 1 have special meanings.
    groups
        .filter(|&group| group != getpgrp() && group.as_raw() > 1)
        .collect()
}

fn parent_of(pid: Pid) -> Option<Pid> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The name of the program can contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let parent = fields.split_whitespace().nth(1)?;
    parent.parse().ok().map(Pid::from_raw)
}
