//! Finds the agent, and refuses sockets through which another user could impersonate it.

use super::{FILE, SYSTEM, defaults, in_shared_folder};
use crate::client::NoAgent;
use nix::unistd::geteuid;
use socket2::{Domain, SockAddr, Socket, Type};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{env, fs, process};

/// Connects to the agent at `socket`, or tries the default sockets if none is given.
pub(crate) fn connect(socket: Option<&Path>) -> anyhow::Result<UnixStream> {
    let paths = socket.map_or_else(candidates, |path| vec![path.to_owned()]);

    let mut errors = Vec::new();
    for path in &paths {
        let is_trusted = socket.is_some() || path.parent() == Some(Path::new(SYSTEM));
        let stream = if is_trusted {
            connect_with_name(path)
        } else {
            connect_to_own(path)
        };
        match stream {
            Ok(stream) => return Ok(stream),
            Err(error) => errors.push(format!("{}: {error}", path.display())),
        }
    }

    let detail = format!(
        "failed to connect to an agent ({}); start one with `quorate agent`, or pass its path with --socket",
        errors.join("; ")
    );
    Err(NoAgent(detail).into())
}

/// Connects from a socket with a unique name, by which the agent can tell that there is no forwarder in
/// between.
fn connect_with_name(path: &Path) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;

    // Only Linux has abstract names. Without a name, the agent merely keeps a crashed client's lock until its
    // deadline.
    if cfg!(target_os = "linux") {
        let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let _ = socket.bind(&SockAddr::unix(format!("\0quorate-{}-{time}", process::id()))?);
    }

    socket.connect(&SockAddr::unix(path)?)?;
    Ok(OwnedFd::from(socket).into())
}

/// Returns the default sockets. The agent's environment may differ from this process's: cron sets neither
/// `XDG_RUNTIME_DIR` nor `TMPDIR`.
fn candidates() -> Vec<PathBuf> {
    let mut paths = defaults();
    let login = PathBuf::from(format!("/run/user/{}/quorate", geteuid()));
    for folder in [
        login,
        in_shared_folder(&env::temp_dir()),
        in_shared_folder(Path::new("/tmp")),
    ] {
        let path = folder.join(FILE);
        if !paths.contains(&path) {
            paths.push(path);
        }
    }
    paths
}

/// Connects to a socket in a place that other users can write to, unless it belongs to another user.
fn connect_to_own(path: &Path) -> io::Result<UnixStream> {
    // Do not follow symlinks, because another user's link could lead to the wrong one of this user's agents.
    for file in path.parent().into_iter().chain([path]) {
        check_owner(fs::symlink_metadata(file)?.uid())?;
    }

    let stream = connect_with_name(path)?;
    // The owner of a directory further up could have replaced the files in the meantime.
    #[cfg(target_os = "linux")]
    check_owner(rustix::net::sockopt::socket_peercred(&stream)?.uid.as_raw())?;
    Ok(stream)
}

fn check_owner(uid: u32) -> io::Result<()> {
    if uid == 0 || uid == geteuid().as_raw() {
        return Ok(());
    }
    let detail = format!("not trusted because it is owned by another user (uid {uid})");
    Err(io::Error::new(ErrorKind::PermissionDenied, detail))
}
