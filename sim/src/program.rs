//! Programs: async code that uses a `Cluster`, on top of the production driver.
//!
//! A process that runs a program has a set of tasks, the first of which is its driver. The [`Hub`] keeps the
//! woken tasks of all processes in one queue. The simulator polls them all before it lets time pass, in an
//! order that the seed chooses.
//!
//! A process can also have a tokio runtime. The simulator then polls its own tasks inside that runtime, and
//! all tokio tasks share one extra entry in the queue.

mod clock;
mod env;
mod hub;
mod io;
mod panics;
mod runtime;
mod shared;
mod tasks;

pub(crate) use clock::HostClock;
pub use env::{Env, Sleep, Start, Task};
pub(crate) use env::{ProcessInfo, Request, StartRequest, TaskContext};
pub(crate) use hub::{DRIVER, Hub, Note, POKE, TOKIO, Turn, Wakeup};
pub(crate) use io::{Egress, Lookup, SimIo};
pub(crate) use panics::quietly;
use quorate_driver::Cluster;
pub(crate) use shared::SharedValues;
use std::pin::Pin;
use std::rc::Rc;
pub(crate) use tasks::{NewTask, Spawned, TURNS, Tasks};

/// The future of a task.
pub(crate) type TaskFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Creates the main task of each process on a host.
pub(crate) type Program = Rc<dyn Fn(Cluster, Env) -> TaskFuture>;

pub(crate) fn program<F>(program: impl Fn(Cluster, Env) -> F + 'static) -> Program
where
    F: Future<Output = ()> + 'static,
{
    Rc::new(move |cluster, env| Box::pin(program(cluster, env)))
}
