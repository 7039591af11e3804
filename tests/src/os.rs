//! Scenarios that need an operating system: processes, threads, sockets, files, and checks for leaks.

mod blocking;
mod busy;
mod children;
mod leaks;
mod replicas;
mod sockets;
mod threads;
