//! The Unix socket between an agent and the commands that use it.

mod search;

pub(crate) use search::connect;

use anyhow::{Context as _, bail};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, Gid, Uid, access, chown, geteuid};
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::{env, process};

const FILE: &str = "agent.sock";

/// The folder of an agent for the whole machine. Only root can create it, and may give it to any user.
const SYSTEM: &str = "/run/quorate";

/// The sockets that an agent tries to create, in this order.
fn defaults() -> Vec<PathBuf> {
    let user = match env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if !dir.is_empty() => PathBuf::from(dir).join("quorate"),
        _ => in_shared_folder(&env::temp_dir()),
    };
    [PathBuf::from(SYSTEM), user].map(|dir| dir.join(FILE)).into()
}

fn in_shared_folder(folder: &Path) -> PathBuf {
    folder.join(format!("quorate-{}", geteuid()))
}

/// The socket of an agent. Dropping it removes the file, unless it has to stay.
///
/// A file that stays shows the next agent that a client of this agent, or of an earlier one, may still hold a lock.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) path: PathBuf,
    /// The file that this process has created, which another agent may have replaced.
    inode: u64,
    /// Whether the file stays. At first it does if an earlier agent has left a socket behind.
    pub(crate) must_stay: bool,
}

/// Creates the socket of an agent: only its own user can open it, or also a group. Replaces a socket without a process.
pub(crate) fn listen(socket: Option<&Path>, group: Option<Gid>) -> anyhow::Result<(Listener, UnixListener)> {
    let path = match socket {
        Some(path) => path.to_owned(),
        None => default_path()?,
    };
    if UnixStream::connect(&path).is_ok() {
        bail!(
            "another agent uses {}: stop it, or choose another --socket",
            path.display()
        );
    }
    let must_stay = match fs::symlink_metadata(&path) {
        Ok(found) if !std::os::unix::fs::FileTypeExt::is_socket(&found.file_type()) => {
            bail!("{} exists, and is no socket", path.display())
        }
        found => found.is_ok(),
    };
    // The socket gets its group before it gets its name, so that no member of the group is refused in between.
    let unnamed = path.with_extension(format!("{}.tmp", process::id()));
    let create = || -> io::Result<_> {
        let listener = bind_private(&unnamed)?;
        chown(&unnamed, None, group)?;
        let mode = if group.is_some() { 0o660 } else { 0o600 };
        fs::set_permissions(&unnamed, Permissions::from_mode(mode))?;
        fs::rename(&unnamed, &path)?;
        listener.set_nonblocking(true)?;
        Ok((listener, fs::symlink_metadata(&path)?.ino()))
    };
    let (listener, inode) = create()
        .inspect_err(|_| drop(fs::remove_file(&unnamed)))
        .with_context(|| format!("cannot create the socket {}", path.display()))?;
    Ok((
        Listener {
            path,
            inode,
            must_stay,
        },
        listener,
    ))
}

/// Creates a socket that only this user can open, from its first instant on.
fn bind_private(path: &Path) -> io::Result<UnixListener> {
    // The mask holds for the whole process. No other thread creates files before the node has started.
    let mask = umask(Mode::S_IXUSR | Mode::S_IRWXG | Mode::S_IRWXO);
    let listener = UnixListener::bind(path);
    umask(mask);
    listener
}

/// Returns the first default socket whose folder this user can write, and creates the folder.
fn default_path() -> anyhow::Result<PathBuf> {
    let mut errors = Vec::new();
    for path in defaults() {
        let dir = path.parent().unwrap_or(Path::new("/"));
        match create_private(dir) {
            Ok(()) => return Ok(path),
            Err(error) => errors.push(format!("{}: {error}", dir.display())),
        }
    }
    bail!(
        "no folder for the socket ({}): choose one with --socket",
        errors.join("; ")
    )
}

fn create_private(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o755).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // In a folder for all users, another one could have created it. The volume of a container belongs to root.
    let found = fs::symlink_metadata(dir)?;
    let is_volume = dir == Path::new(SYSTEM) && found.uid() == 0 && access(dir, AccessFlags::W_OK).is_ok();
    if !found.is_dir() || !(is_volume || Uid::from_raw(found.uid()) == geteuid()) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "it belongs to another user",
        ));
    }
    Ok(())
}

impl Drop for Listener {
    fn drop(&mut self) {
        if !self.must_stay && fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            // If this fails, the next agent replaces the socket.
            let _ = fs::remove_file(&self.path);
        }
    }
}
