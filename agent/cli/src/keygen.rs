//! `quorate keygen`: generates a key for a cluster.

use anyhow::Context as _;
use clap::Args;
use quorate::SecretKey;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct Keygen {
    /// Write the key to a new file, readable only by its owner. Default: standard output.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(crate) fn run(args: &Keygen) -> anyhow::Result<()> {
    let key = SecretKey::generate().context("failed to get random bytes from the operating system")?;
    let Some(path) = &args.output else {
        return Ok(io::stdout().write_all(key.to_text().as_ref())?);
    };

    let mut options = File::options();
    // Never overwrite an existing key, because a running cluster may need it.
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    options
        .open(path)
        .and_then(|mut file: File| file.write_all(key.to_text().as_ref()))
        .with_context(|| format!("failed to create {}", path.display()))?;

    writeln!(io::stdout(), "wrote key {} to {}", key.id(), path.display())?;
    Ok(())
}
