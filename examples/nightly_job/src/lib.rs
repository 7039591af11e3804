//! The replicas of a service write one report for each night.
//!
//! `once` lets one replica do the work. If it dies, the next one does it again. A write that is already on its way can
//! then arrive late. So the [`Database`] refuses writes of former holders.

mod database;

pub use database::{Database, Error};
use quorate::{Cluster, JobError, Lease};
use std::time::SystemTime;

/// Everything that the job uses besides the cluster. A simulation has its own.
pub trait Outside {
    /// Runs a transaction in the database.
    fn query<T: 'static>(
        &self,
        transaction: impl FnOnce(&mut Database) -> Result<T, Error> + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>>;

    /// Returns for when the job of a night is planned. All replicas have the same time.
    fn due(&self, night: u32) -> SystemTime;

    /// Calculates the report of a night, which takes a while.
    fn calculate(&self, night: u32, lease: &Lease) -> impl Future<Output = i64>;
}

/// Makes sure that the report of a night exists. All replicas call this each night: one writes the report, and the
/// others wait for it.
///
/// # Errors
/// After any error, another call may succeed.
pub async fn report(cluster: &Cluster, outside: &impl Outside, night: u32) -> Result<(), JobError<Error>> {
    let work = |lease: Lease| async move {
        let token = lease.token();
        // After a restart of all replicas, only the database knows which nights are done.
        if outside.query(move |db| db.has_report(token, night)).await? {
            return Ok(());
        }
        let total = outside.calculate(night, &lease).await;
        outside
            .query(move |db| db.insert_report(token, night, total))
            .await
    };
    cluster.job("jobs/nightly").once(outside.due(night), work).await?;
    Ok(())
}
