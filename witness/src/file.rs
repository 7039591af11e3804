//! A witness in a file.

use crate::{Error, Witness};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::{fs, thread};

/// Maximum number of bytes to read. A longer file is not a record.
const MAX_LEN: u64 = 16_384;

type Job = Box<dyn FnOnce(&Path) + Send>;

/// A witness in a file, for replicas on one machine and for tests. It does its work on a dedicated thread, so
/// it needs no runtime.
///
/// The directory must exist, and its file system must support `flock`. Two more files appear next to the
/// record, with the suffixes `.lock` and `.new`. If the record is a symbolic link, all calls fail. The
/// directory may be one.
///
/// A process that is paused in the middle of a write keeps the file lock, so the witness is unavailable to
/// all replicas until that process resumes or exits.
#[derive(Debug)]
pub struct File {
    jobs: async_channel::Sender<Job>,
}

impl File {
    /// Creates a witness that keeps its record at this path.
    ///
    /// # Errors
    /// Fails if the path is not absolute or does not name a file, or if the thread cannot be spawned.
    pub fn new(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path: PathBuf = path.into();
        // Replicas with different working directories would use different files under one name.
        if !path.is_absolute() || path.file_name().is_none() {
            return Err(Error::new(
                "an absolute file path, such as file:/run/orders/witness",
            ));
        }

        let (jobs, queue) = async_channel::bounded::<Job>(1);
        let work = move || {
            while let Ok(job) = queue.recv_blocking() {
                job(&path);
            }
        };
        thread::Builder::new()
            .name("quorate-witness".into())
            .spawn(work)
            .map_err(|error| Error::new(format_args!("usable, but spawning its thread failed: {error}")))?;

        Ok(Self { jobs })
    }

    /// Runs blocking work on the witness's thread.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = async_channel::bounded(1);
        let job = move |path: &Path| {
            // The caller may have given up while an earlier call was blocked.
            if !sender.is_closed() {
                let described = |error| Error::new(format_args!("{}: {error}", path.display()));
                let _ = sender.try_send(work(path).map_err(described));
            }
        };

        let ended = || Error::new("the witness thread exited");
        self.jobs.send(Box::new(job)).await.map_err(|_| ended())?;
        result.recv().await.map_err(|_| ended())?
    }
}

impl Witness for File {
    async fn read(&self) -> Result<Option<String>, Error> {
        self.run(read).await
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let old = old.map(str::to_owned);
        let new = new.to_owned();
        self.run(move |path| swap(path, old.as_deref(), &new)).await
    }

    async fn check(&self) -> Result<(), Error> {
        self.run(check).await
    }
}

/// Fails if the path is a symbolic link. A write would replace the link instead of its target, so replicas
/// that reach the record in another way would be left with a second one.
fn refuse_link(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Err(io::Error::other(
            "the witness must not be a symbolic link: use the path of its target, or link the directory",
        ));
    }
    Ok(())
}

fn read(path: &Path) -> io::Result<Option<String>> {
    refuse_link(path)?;

    let file = match fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if !path.parent().is_some_and(Path::is_dir) {
                return Err(io::Error::other("parent directory does not exist"));
            }
            return Ok(None);
        }
        Err(error) => return Err(error),
    };

    let mut bytes = Vec::new();
    file.take(MAX_LEN).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(Some(text.strip_suffix('\n').unwrap_or(&text).to_owned()))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Checks that this process may write the record.
///
/// This leaves no file behind, because a lock file owned by the administrator would lock the replicas out.
fn check(path: &Path) -> io::Result<()> {
    refuse_link(path)?;

    let unless_missing = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    };

    let lock_path = with_suffix(path, ".lock");
    if let Err(error) = fs::File::options().append(true).open(lock_path) {
        unless_missing(error)?;
    }

    let probe = with_suffix(path, &format!(".check-{}", std::process::id()));
    fs::File::create(&probe)?;
    // Another node in this process may have removed it already.
    fs::remove_file(probe).or_else(unless_missing)
}

fn swap(path: &Path, old: Option<&str>, new: &str) -> io::Result<bool> {
    let beside = |suffix| with_suffix(path, suffix);

    // The lock serializes writers, and is held until this function returns.
    let lock = fs::File::options()
        .create(true)
        .append(true)
        .read(true)
        .open(beside(".lock"))?;
    lock.lock()?;

    if read(path)?.as_deref() != old {
        return Ok(false);
    }

    // Readers take no lock, and a crash must not leave half a record, so write a new file and rename it over
    // the old one.
    let mut file = fs::File::create(beside(".new"))?;
    writeln!(file, "{new}")?;
    file.sync_all()?;
    fs::rename(beside(".new"), path)?;

    // The rename is only durable once the directory is synced.
    if cfg!(unix)
        && let Some(directory) = path.parent()
    {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;

    #[test]
    fn file_passes_suite() {
        let directory = std::env::temp_dir().join(format!("quorate-witness-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let path = directory.join("record");
        let delete = async || fs::remove_file(&path).map_err(Error::new);
        let result = block_on(crate::suite::run(|| File::new(&path), delete));
        fs::remove_dir_all(&directory).unwrap();
        assert_eq!(result, Ok(()));
    }

    #[cfg(unix)]
    #[test]
    fn link_is_refused_unless_it_is_the_directory() {
        use std::os::unix::fs::symlink;

        let directory = std::env::temp_dir().join(format!("quorate-witness-links-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        symlink("record", directory.join("link")).unwrap();
        symlink(".", directory.join("here")).unwrap();
        let link = File::new(directory.join("link")).unwrap();
        let target = File::new(directory.join("here/record")).unwrap();

        // At first, the link's target does not exist.
        for (old, new) in [(None, "first"), (Some("first"), "second")] {
            for error in [
                block_on(link.read()).unwrap_err(),
                block_on(link.swap(old, "other")).unwrap_err(),
                block_on(link.check()).unwrap_err(),
            ] {
                assert!(error.to_string().contains("symbolic link"), "{error}");
            }
            assert_eq!(block_on(target.swap(old, new)), Ok(true));
        }
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn error_names_path_when_directory_is_missing() {
        let file = File::new(std::env::temp_dir().join("quorate-missing/record")).unwrap();
        for error in [
            block_on(file.read()).unwrap_err(),
            block_on(file.swap(None, "a")).unwrap_err(),
            block_on(file.check()).unwrap_err(),
        ] {
            assert!(error.to_string().contains("quorate-missing"), "{error}");
        }
        assert!(File::new("relative/record").is_err());
    }
}
