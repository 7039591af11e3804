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
//! | `kubernetes:NAME`, `kubernetes:NAMESPACE/NAME` | `kubernetes` | the verbs `get`, `create` and `update` for this Lease |
//! | `postgres://USER:PASSWORD@HOST/DATABASE?row=NAME` | `postgres` | `select`, `insert` and `update` on the table `quorate.quorate_witness`, or the right to create it |
//! | `file:PATH` | `file` | a local directory that all replicas share |
//!
//! Each of them works on a thread of its own, so it runs on any executor. `docs/guide/witnesses.md` in the repository
//! describes them.
#![forbid(unsafe_code)]

#[cfg(feature = "file")]
mod file;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod memory;
#[cfg(any(feature = "kubernetes", feature = "postgres"))]
mod pool;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "suite")]
pub mod suite;

#[cfg(feature = "file")]
pub use file::File;
pub use memory::Memory;
use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

/// Text that is never a record, because no node writes it.
const NO_RECORD: &str = "quorate/1 check";

/// A record that all replicas of a service can read and replace: one line of ASCII, of at most 8,192 bytes.
///
/// Locks are exclusive only if `swap` is atomic, and a confirmed write is never undone. Reads may be stale, calls may
/// fail or hang, and the clock of the witness is not used. The feature `suite` has tests for an implementation.
///
/// The node polls the futures in its own task, so they must not block.
///
/// # Cancel safety
/// The node drops a future that takes longer than a third of `max_ttl`, and goes on with the next call. The swap may
/// still take effect later. Make sure that such calls do not pile up in the other system.
pub trait Witness: Send + Sync + 'static {
    /// Returns the record, or `None` if there is no record.
    fn read(&self) -> impl Future<Output = Result<Option<String>, Error>> + Send;

    /// Stores `new` only if the record is `old`, and returns whether it did. `None` stands for no record.
    ///
    /// Returns `Ok(true)` only when the write is durable. Never sends the write a second time: the record may have
    /// been deleted meanwhile. If the outcome is unknown, returns an error.
    fn swap(&self, old: Option<&str>, new: &str) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Returns an error if this client lacks the right to write, and changes nothing. A new replica is not ready before
    /// this call has succeeded. The default is a swap from a record that never exists.
    fn check(&self) -> impl Future<Output = Result<(), Error>> + Send {
        async { self.swap(Some(NO_RECORD), NO_RECORD).await.map(drop) }
    }

    /// Returns the IP address of the other system, if it is known. It must not block.
    ///
    /// A node that is bound to all addresses of its machine writes some of them into the record, and first the address
    /// from which it reaches the other system. With the default, `None`, the address of its default route comes first.
    fn server(&self) -> Option<IpAddr> {
        None
    }

    /// Returns a sentence for each risk that an operator should know of. Only `quorate doctor` calls it.
    #[doc(hidden)]
    fn warnings(&self) -> impl Future<Output = Result<Vec<String>, Error>> + Send {
        async { Ok(Vec::new()) }
    }
}

/// A record that says that no process holds a lock. Put it into a *new* witness, such as a fresh file of a test, and the
/// first replicas grant locks at once. On an empty witness they wait for `max_ttl`.
///
/// Never write it over the record of a cluster: a lock could then have two holders.
pub const RELEASED: &str = "quorate/1 group=none term=0 write=0 hold_ms=0 ceiling=0 leader=";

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
    fn boxed_check(&self) -> Call<'_, ()>;
    fn boxed_server(&self) -> Option<IpAddr>;
    fn boxed_warnings(&self) -> Call<'_, Vec<String>>;
}

impl<W: Witness> Boxed for W {
    fn boxed_read(&self) -> Call<'_, Option<String>> {
        Box::pin(self.read())
    }

    fn boxed_swap<'a>(&'a self, old: Option<&'a str>, new: &'a str) -> Call<'a, bool> {
        Box::pin(self.swap(old, new))
    }

    fn boxed_check(&self) -> Call<'_, ()> {
        Box::pin(self.check())
    }

    fn boxed_server(&self) -> Option<IpAddr> {
        self.server()
    }

    fn boxed_warnings(&self) -> Call<'_, Vec<String>> {
        Box::pin(self.warnings())
    }
}

/// A witness of any type. Its clones share the witness.
#[derive(Clone)]
pub struct AnyWitness {
    witness: Arc<dyn Boxed>,
    name: String,
}

impl AnyWitness {
    /// Wraps a witness.
    pub fn new(witness: impl Witness) -> Self {
        Self::named(witness, String::from("custom:"))
    }

    fn named(witness: impl Witness, name: String) -> Self {
        let witness = Arc::new(witness);
        Self { witness, name }
    }

    /// Creates the witness that a URL names; the [crate documentation](crate) lists the forms. Nothing is read or
    /// connected before the first call.
    ///
    /// # Errors
    /// The URL is not valid. The text follows the words "must be", and does not repeat the URL.
    pub fn open(url: &str) -> Result<Self, Error> {
        match url.split_once(':') {
            #[cfg(feature = "file")]
            Some(("file", path)) => {
                let path = path.strip_prefix("//").unwrap_or(path);
                Ok(Self::named(File::new(path)?, format!("file:{path}")))
            }
            #[cfg(feature = "kubernetes")]
            Some(("kubernetes", lease)) => kubernetes::open(lease),
            #[cfg(feature = "postgres")]
            Some(("postgres" | "postgresql", _)) => postgres::open(url),
            _ => Err(Error::new(
                "a URL that begins with file:, or with kubernetes: or postgres: if the program was built with the \
                 feature of that name",
            )),
        }
    }

    /// Returns the URL in its normal form, which nodes compare. It names the record, and has no credentials.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Witness for AnyWitness {
    async fn read(&self) -> Result<Option<String>, Error> {
        self.witness.boxed_read().await
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        self.witness.boxed_swap(old, new).await
    }

    async fn check(&self) -> Result<(), Error> {
        self.witness.boxed_check().await
    }

    fn server(&self) -> Option<IpAddr> {
        self.witness.boxed_server()
    }

    async fn warnings(&self) -> Result<Vec<String>, Error> {
        self.witness.boxed_warnings().await
    }
}

impl fmt::Debug for AnyWitness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyWitness")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
