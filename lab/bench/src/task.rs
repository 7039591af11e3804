//! Results of tasks, independent of their runtime.

/// Receives the result of a task. The channel is closed if the task panics.
pub(crate) type Task<T> = async_channel::Receiver<T>;

/// Returns a future to spawn, and the receiver of its output.
pub(crate) fn task<T>(work: impl Future<Output = T>) -> (impl Future<Output = ()>, Task<T>) {
    let (sender, receiver) = async_channel::bounded(1);
    let work = async move {
        // The receiver may have been dropped.
        let _ = sender.send(work.await).await;
    };
    (work, receiver)
}
