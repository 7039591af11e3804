//! Scenarios that need an operating system: processes, threads, sockets, files, and checks for leaks.

pub mod children;
pub mod leaks;
pub mod replicas;
pub mod sockets;
pub mod threads;
