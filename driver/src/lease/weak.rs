//! A lease that is safe to store, because it keeps no lock.

use super::{Cue, Lease};
use crate::error::LockError;

/// A reference to a [`Lease`] that doesn't keep its lock, from [`Lease::weak`]. Put this into shared state, where
/// a `Lease` that is left behind after an error would block its key.
///
/// It ends when its work ends, which for an entity is when its instance ends.
///
/// ```no_run
/// # use quorate_driver as quorate;
/// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// # async fn schedule(lease: &quorate::Lease) -> std::io::Result<()> { Ok(()) }
/// // Other tasks ask `is_held` to find out whether this replica leads.
/// let current = std::sync::Mutex::new(None);
/// let work = async |lease: quorate::Lease| {
///     *current.lock().unwrap() = Some(lease.weak());
///     Ok(schedule(&lease).await?)
/// };
/// cluster.elect("scheduler").lead(work).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct WeakLease(Lease);

impl Lease {
    /// Returns a lease that is safe to store, because the next holder doesn't wait for it.
    pub fn weak(&self) -> WeakLease {
        let mut view = self.view();
        view.borrower.clone_from(&self.borrower);
        WeakLease(view)
    }
}

impl WeakLease {
    /// Returns the lock's key.
    pub fn key(&self) -> &str {
        self.0.key()
    }

    /// Returns the [fencing token](Lease::token).
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// Returns the token if the lock is held now. The next holder can start right after that, so fence what you
    /// do next with the token, or [`upgrade`](Self::upgrade) first.
    ///
    /// # Errors
    /// The same as for [`Lease::check`].
    pub fn check(&self) -> Result<u64, LockError> {
        let result = self.0.check();
        if result.is_err() {
            self.0.record_cue(Cue::Given);
        }

        let token = result?;
        if self.0.has_borrower_ended() {
            return Err(LockError::Released);
        }
        Ok(token)
    }

    /// Returns whether the lock is held now.
    pub fn is_held(&self) -> bool {
        self.check().is_ok()
    }

    /// Returns a [`Lease`], which keeps the lock until it is dropped.
    ///
    /// # Errors
    /// The same as for [`check`](Self::check).
    pub fn upgrade(&self) -> Result<Lease, LockError> {
        self.check()?;

        // SAFETY (last lease): only a check after the lease was counted shows that the release will wait for it.
        let lease = self.0.lend();
        self.check()?;
        Ok(lease)
    }
}

impl Clone for WeakLease {
    fn clone(&self) -> Self {
        self.0.weak()
    }
}
