//! Witnesses for quorate.
//!
//! A witness is one small record in a system that you already have. With it, the locks of a service are safe with any
//! number of replicas. The witness never sees a lock: the coordinator rewrites the record ten times in each `max_ttl`,
//! however many locks there are.
//!
//! An application names its witness in `Config::witness` or `QUORATE_WITNESS`, and needs this crate only to implement
//! [`Witness`] for another system.
//!
//! | URL | feature | needs |
//! |---|---|---|
//! | `kubernetes:NAME`, `kubernetes:NAMESPACE/NAME` | `kubernetes` | tokio, and the rights for this Lease |
//! | `postgres://USER:PASSWORD@HOST/DATABASE` | `postgres` | tokio. The row is that of `cluster_name` |
//! | `file:PATH` | `file` | a local directory that all replicas share |
#![forbid(unsafe_code)]

#[cfg(any(feature = "kubernetes", feature = "postgres"))]
mod clients;
#[cfg(feature = "file")]
mod file;
#[cfg(feature = "kubernetes")]
mod kubernetes;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "suite")]
pub mod suite;

#[cfg(feature = "file")]
pub use file::File;
#[cfg(feature = "kubernetes")]
pub use kubernetes::Kubernetes;
#[cfg(feature = "postgres")]
pub use postgres::Postgres;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

/// A record that all replicas of a service can read and replace: one line of ASCII, of less than 300 bytes.
///
/// Locks are exclusive only if `swap` is atomic, and a confirmed write is never undone. Reads may be stale, calls may
/// fail or hang, and the clock of the witness is not used. The feature `suite` has tests for an implementation.
///
/// The node polls the futures in its own task, so they must not block.
///
/// # Cancel safety
/// The node drops a future that takes longer than a tenth of `max_ttl`, and goes on with the next call. The swap may
/// still take effect later.
pub trait Witness: Send + Sync + 'static {
    /// Returns the record, or `None` if there is no record.
    fn read(&self) -> impl Future<Output = Result<Option<String>, Error>> + Send;

    /// Stores `new` only if the record is `old`, and returns whether it did. `None` stands for no record.
    ///
    /// Returns `Ok(true)` only when the write is durable. Never sends the write a second time: the record may have
    /// been deleted meanwhile. If the outcome is unknown, returns an error.
    fn swap(&self, old: Option<&str>, new: &str) -> impl Future<Output = Result<bool, Error>> + Send;
}

/// The reason why a call to a witness has failed. The text appears in logs, so it must not contain credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    /// Creates an error with this text.
    pub fn new(text: impl fmt::Display) -> Self {
        Self(text.to_string())
    }
}

type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// [`Witness`] with boxed futures, so that it can be a trait object.
trait Boxed: Send + Sync {
    fn boxed_read(&self) -> Call<'_, Option<String>>;
    fn boxed_swap<'a>(&'a self, old: Option<&'a str>, new: &'a str) -> Call<'a, bool>;
}

impl<W: Witness> Boxed for W {
    fn boxed_read(&self) -> Call<'_, Option<String>> {
        Box::pin(self.read())
    }

    fn boxed_swap<'a>(&'a self, old: Option<&'a str>, new: &'a str) -> Call<'a, bool> {
        Box::pin(self.swap(old, new))
    }
}

/// A witness of any type. Its clones share the witness.
#[derive(Clone)]
pub struct AnyWitness(Arc<dyn Boxed>);

impl AnyWitness {
    /// Wraps a witness.
    pub fn new(witness: impl Witness) -> Self {
        Self(Arc::new(witness))
    }

    /// Creates the witness that a URL names; the [crate documentation](crate) lists the forms. `cluster_name` names
    /// the record if the URL does not. Nothing is read or connected before the first call.
    ///
    /// # Errors
    /// The URL is not valid. The text follows the words "must be", and does not repeat the URL.
    #[cfg_attr(not(feature = "postgres"), expect(unused_variables))]
    pub fn open(url: &str, cluster_name: &str) -> Result<Self, Error> {
        match url.split_once(':') {
            #[cfg(feature = "file")]
            Some(("file", path)) => File::new(path.strip_prefix("//").unwrap_or(path)).map(Self::new),
            #[cfg(feature = "kubernetes")]
            Some(("kubernetes", lease)) => Kubernetes::new(lease).map(Self::new),
            #[cfg(feature = "postgres")]
            Some(("postgres" | "postgresql", _)) => Postgres::new(url, cluster_name).map(Self::new),
            _ => Err(Error::new(
                "a URL that begins with file:, or with kubernetes: or postgres: if the program was built with the \
                 feature of that name",
            )),
        }
    }
}

impl Witness for AnyWitness {
    async fn read(&self) -> Result<Option<String>, Error> {
        self.0.boxed_read().await
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        self.0.boxed_swap(old, new).await
    }
}

impl fmt::Debug for AnyWitness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyWitness").finish_non_exhaustive()
    }
}
