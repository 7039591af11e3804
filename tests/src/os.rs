//! Scenarios that need an operating system: processes, threads, sockets, files, and checks for leaks.

mod alarms;
mod blocking;
mod busy;
#[cfg(unix)]
mod children;
#[cfg(target_os = "linux")]
mod leaks;
mod replicas;
mod sockets;
mod threads;
