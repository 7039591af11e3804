//! The `quorate` command: an agent, locks for shell scripts, and a view of the cluster for operators.
#![forbid(unsafe_code)]

#[cfg(unix)]
mod agent;
mod args;
#[cfg(unix)]
mod client;
#[cfg(unix)]
mod inspect;
mod keygen;
#[cfg(unix)]
mod lock;
mod manual;
mod output;
#[cfg(unix)]
mod socket;

use args::{Cli, Command};
use clap::{CommandFactory as _, Parser};
use output::note;
use std::io::{self, Write as _};
use std::process::ExitCode;

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code for invalid arguments, as in sysexits.h.
const USAGE: i32 = 64;

fn main() -> ExitCode {
    let cli = Cli::try_parse().unwrap_or_else(|error| {
        // If this fails, there is nowhere to report it.
        let _ = error.print();
        std::process::exit(if error.use_stderr() { USAGE } else { 0 })
    });

    #[cfg(feature = "kubernetes")]
    install_tls_provider();

    let result = match cli.command {
        #[cfg(unix)]
        Command::Agent(args) => match agent::run(args) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        #[cfg(unix)]
        Command::Lock(args) => return lock::run(&args),
        #[cfg(unix)]
        Command::Once(args) => return lock::once::run(&args),
        #[cfg(unix)]
        Command::Watchdog(client) => lock::watch(&client),
        #[cfg(unix)]
        Command::Inspect(command) => match inspect::run(&command) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Command::Keygen(args) => keygen::run(&args),
        Command::Completions { shell } => completions(shell),
        Command::Man => manual::write(&mut io::stdout().lock(), Cli::command()).map_err(Into::into),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe, as in `quorate events | head`, which needs no error message.
        Err(error) if is_broken_pipe(&error) => ExitCode::FAILURE,
        Err(error) => {
            note(format_args!("quorate: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Makes ring the default provider. Without a default, the Kubernetes witness cannot use a client certificate
/// from a credential plugin.
#[cfg(feature = "kubernetes")]
fn install_tls_provider() {
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but the command already depends on it"
    )]
    let provider = rustls::crypto::ring::default_provider();

    // This only fails if there already is a default.
    let _ = provider.install_default();
}

fn completions(shell: clap_complete::Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
    Ok(io::stdout().write_all(&script)?)
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}
