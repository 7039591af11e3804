//! The command-line arguments. Their doc comments are the help text.

use clap::{Parser, Subcommand};
use clap_complete::Shell;

/// Take distributed locks from shell scripts, and inspect the cluster that grants them.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Join a cluster and hold locks on behalf of other processes on this machine.
    #[cfg(unix)]
    Agent(crate::agent::Agent),
    /// Run a command while holding a lock.
    #[cfg(unix)]
    Lock(crate::lock::Lock),
    /// Run a scheduled job on just one of the hosts that start it.
    #[cfg(unix)]
    Once(crate::lock::once::Once),
    /// Stop the command if its `quorate lock` process is killed or paused. For internal use only.
    #[cfg(unix)]
    #[command(hide = true)]
    Watchdog(crate::client::Client),
    #[cfg(unix)]
    #[command(flatten)]
    Inspect(crate::inspect::Inspect),
    /// Generate a secret key for a cluster.
    Keygen(crate::keygen::Keygen),
    /// Print a shell completion script.
    Completions {
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Print the man page. To read it: quorate man | man -l -
    Man,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
