//! A witness in a Kubernetes Lease.

use crate::clients::{require_tokio, with_causes};
use crate::{Error, Witness};
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Api, PostParams};
use kube::{Client, Config, ResourceExt as _};
use std::fmt;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::{JoinHandle, spawn_blocking};

/// The annotation of the Lease that has the record.
const ANNOTATION: &str = "quorate/record";

/// The task that creates the client.
type Connecting = JoinHandle<Result<Api<Lease>, Error>>;

/// A witness in a Kubernetes Lease. `kubectl get lease` shows the name of the coordinator. It needs tokio.
///
/// It uses `KUBECONFIG` or `~/.kube/config`, or else the service account of the pod. The account needs the verbs `get`,
/// `create` and `update` for `leases` in `coordination.k8s.io`. The first write creates the Lease.
pub struct Kubernetes {
    namespace: Option<String>,
    name: String,
    api: OnceCell<Api<Lease>>,
    connecting: Mutex<Option<Connecting>>,
}

impl Kubernetes {
    /// Creates the witness for the Lease `NAME` or `NAMESPACE/NAME`. The default namespace is that of the pod.
    ///
    /// # Errors
    /// Kubernetes does not allow such a name, or the caller does not run on tokio.
    pub fn new(lease: &str) -> Result<Self, Error> {
        let (namespace, name) = match lease.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, lease),
        };
        if !is_name(name) || !namespace.is_none_or(is_name) {
            return Err(Error::new(
                "kubernetes:NAME or kubernetes:NAMESPACE/NAME, with names of 1 to 253 characters of a-z, 0-9, - and .",
            ));
        }
        require_tokio()?;
        Ok(Self {
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
            api: OnceCell::new(),
            connecting: Mutex::new(None),
        })
    }

    /// # Cancel safety
    /// The next call awaits the same task, because a program for the credentials can take longer than one call may.
    async fn api(&self) -> Result<&Api<Lease>, Error> {
        let namespace = self.namespace.clone();
        let create = || async {
            let mut connecting = self.connecting.lock().await;
            let result = connecting
                .get_or_insert_with(|| spawn_blocking(|| connect(namespace)))
                .await;
            *connecting = None;
            result.map_err(Error::new)?
        };
        self.api.get_or_try_init(create).await
    }

    async fn get(&self) -> Result<Option<Lease>, Error> {
        let lease = self.api().await?.get_opt(&self.name).await.map_err(describe)?;
        let is_foreign = |lease: &Lease| {
            let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref());
            record(lease).is_none() && holder.is_some_and(|holder| !holder.is_empty())
        };
        if lease.as_ref().is_some_and(is_foreign) {
            return Err(Error::new("another program uses this Lease: choose another name"));
        }
        Ok(lease)
    }
}

impl Witness for Kubernetes {
    async fn read(&self) -> Result<Option<String>, Error> {
        Ok(self.get().await?.as_ref().and_then(record).map(str::to_owned))
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let present = self.get().await?;
        if present.as_ref().and_then(record) != old {
            return Ok(false);
        }
        let exists = present.is_some();
        // The update has the `resourceVersion` and the `uid` of the Lease that was read. With the version alone, it
        // would create a deleted Lease again.
        let mut lease = present.unwrap_or_default();
        lease.metadata.name = Some(self.name.clone());
        lease.annotations_mut().insert(ANNOTATION.into(), new.into());
        lease.spec.get_or_insert_default().holder_identity = leader(new).map(str::to_owned);
        let (api, params) = (self.api().await?, PostParams::default());
        let result = match exists {
            true => api.replace(&self.name, &params, &lease).await,
            false => api.create(&params, &lease).await,
        };
        match result {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if status.code == 409 || (exists && status.code == 404) => {
                Ok(false)
            }
            Err(error) => Err(describe(error)),
        }
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubernetes")
            .field("namespace", &self.namespace)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Creates the client. It blocks, because it reads files and may run a program for the credentials.
fn connect(namespace: Option<String>) -> Result<Api<Lease>, Error> {
    // The text of that error can quote a line of the kubeconfig.
    let mut config = Handle::current().block_on(Config::infer()).map_err(|_| {
        Error::new("this is no pod with the token of a service account, and there is no valid kubeconfig")
    })?;
    // A write that is sent twice could bring a deleted record back.
    config.default_retry = false;
    let namespace = namespace.unwrap_or_else(|| config.default_namespace.clone());
    let client = Client::try_from(config).map_err(describe)?;
    Ok(Api::namespaced(client, &namespace))
}

fn describe(error: kube::Error) -> Error {
    match error {
        kube::Error::Api(status) => Error::new(format_args!("{} ({})", status.message, status.code)),
        // The text can contain the output of a program that prints credentials.
        kube::Error::Auth(_) => Error::new("the credentials for Kubernetes cannot be obtained"),
        error => with_causes(&error),
    }
}

fn record(lease: &Lease) -> Option<&str> {
    lease.annotations().get(ANNOTATION).map(String::as_str)
}

/// Returns the name of the leader in a record; `None` if the record has no group, or is released.
fn leader(record: &str) -> Option<&str> {
    let mut fields = record.split(' ');
    let is_free = fields
        .clone()
        .any(|field| matches!(field, "group=none" | "hold_ms=0"));
    fields
        .find_map(|field| field.strip_prefix("leader="))
        .filter(|_| !is_free)
}

fn is_name(name: &str) -> bool {
    let is_inner = |char: char| matches!(char, '-' | '.');
    (1..=253).contains(&name.len())
        && name.trim_matches(is_inner) == name
        && name
            .chars()
            .all(|char| matches!(char, 'a'..='z' | '0'..='9') || is_inner(char))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_change_the_path_of_a_request() {
        for lease in ["", "Orders", "../orders", "a/b/c", "shop/", "orders?dryRun=All"] {
            let error = Kubernetes::new(lease).unwrap_err().to_string();
            assert!(error.starts_with("kubernetes:NAME"), "{lease}: {error}");
        }
    }

    #[test]
    fn free_record_has_no_leader() {
        assert_eq!(leader("quorate/1 group=a hold_ms=5 leader=x later=1"), Some("x"));
        assert_eq!(leader("quorate/1 group=a hold_ms=0 leader=x"), None);
        assert_eq!(leader("quorate/1 group=none hold_ms=5 leader=x"), None);
    }
}
