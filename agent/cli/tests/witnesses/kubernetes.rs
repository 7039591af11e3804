//! The witness in a Kubernetes Lease.

use crate::server::Folder;
use crate::{
    RELEASED, behind_proxy, doctor, kubectl, lock_without_tokio, reported_error, run, run_service,
    run_suite_through, variable,
};
use quorate_proxy::Proxy;
use quorate_witness::{AnyWitness, Error, Witness as _, suite};
use std::process::Command;
use std::{env, fs};

/// The only Lease that the Role in `deploy/` allows.
const LEASE: &str = "kubernetes:rooms";

/// Creates a Lease that lets the first group begin at once.
pub(crate) fn create_released(name: &str) {
    let metadata = format!("{{name: {name}, annotations: {{quorate/record: \"{RELEASED}\"}}}}");
    let lease = format!("---\n{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {metadata}}}");
    kubectl("create --filename -", &lease);
}

/// Starts a proxy in front of the API server, and writes a kubeconfig with all rights that leads through it.
pub(crate) fn write_kubeconfig(path: &str) -> Proxy {
    let (proxy, text) = behind_proxy(&fs::read_to_string(variable("ADMIN_KUBECONFIG")).unwrap());
    fs::write(path, text).unwrap();
    proxy
}

/// Only a variable can choose the kubeconfig, so a test that needs another one runs in a process of its own. Returns
/// the proxy in that process, and `None` in the parent after that process has passed the test.
fn proxy_in_own_process(test: &str) -> Option<Proxy> {
    if env::var_os("OWN_KUBECONFIG").is_some() {
        return Some(write_kubeconfig(&variable("KUBECONFIG")));
    }
    let folder = Folder::new();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &format!("kubernetes::{test}")]);
    let output = command
        .env("OWN_KUBECONFIG", "")
        .env("KUBECONFIG", folder.path("kubeconfig"))
        .output();
    let output = String::from_utf8(output.unwrap().stdout).unwrap();
    // The summary of the child must not look like that of this program.
    assert!(
        output.contains("ok. 1 passed"),
        "{}",
        output.replace("test result", "child")
    );
    None
}

/// All steps use the same Lease, so they are one test.
#[tokio::test(flavor = "multi_thread")]
async fn lease_is_a_witness() {
    let delete = async || {
        kubectl("delete lease rooms", "");
        Ok::<_, Error>(())
    };
    suite::run(|| AnyWitness::open(LEASE), delete).await.unwrap();
    run_service(LEASE, || kubectl("get lease rooms", "")).await;
    assert!(doctor(LEASE, &[]).contains("can be read and written"));

    delete().await.unwrap();
    let foreign = "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: rooms}, \
        spec: {holderIdentity: scheduler}}";
    kubectl("create --filename -", &format!("---\n{foreign}"));
    let error = AnyWitness::open(LEASE).unwrap().swap(None, "record").await;
    assert!(error.unwrap_err().to_string().contains("another program"));
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_passes_suite_through_faulty_proxy() {
    if let Some(proxy) = proxy_in_own_process("lease_passes_suite_through_faulty_proxy") {
        let delete = async || {
            kubectl("delete lease proxied", "");
            Ok(())
        };
        run_suite_through(&proxy, "kubernetes:proxied", delete).await;
    }
}

#[test]
fn lease_is_a_witness_without_tokio() {
    if proxy_in_own_process("lease_is_a_witness_without_tokio").is_some() {
        create_released("smol");
        lock_without_tokio("kubernetes:smol");
    }
}

/// The proxy lets no second request of a swap pass.
#[tokio::test(flavor = "multi_thread")]
async fn swap_is_one_request() {
    if let Some(proxy) = proxy_in_own_process("swap_is_one_request") {
        let witness = AnyWitness::open("kubernetes:one-request").unwrap();
        assert_eq!(witness.swap(None, "first").await, Ok(true));
        let delay = std::time::Duration::from_secs(2);
        proxy.delay(delay);
        let freeze = async {
            tokio::time::sleep(delay / 2).await;
            proxy.delay(crate::PATIENCE * 2);
        };
        let swap = tokio::time::timeout(crate::PATIENCE, witness.swap(Some("first"), "second"));
        assert_eq!(tokio::join!(swap, freeze).0, Ok(Ok(true)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_for_lease_are_reported() {
    kubectl("create namespace readers", "");
    kubectl(
        "create role reader --namespace readers --verb get --resource leases",
        "",
    );
    kubectl(
        "create rolebinding reader --namespace readers --role reader --serviceaccount default:rooms",
        "",
    );
    let reader = "kubernetes:readers/orders";
    // The server needs a moment until it applies the new role.
    let witness = AnyWitness::open(reader).unwrap();
    let readable = async {
        while witness.read().await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(crate::PATIENCE, readable).await.unwrap();
    for url in ["kubernetes:another", "kubernetes:kube-system/rooms", reader] {
        let error = reported_error(url).await;
        assert!(error.contains("forbidden"), "{error}");
        assert!(doctor(url, &[]).contains("forbidden"));
    }
}

/// This process has no default TLS provider, so the witness assembles its own client. The command installs
/// one, and uses kube's.
#[tokio::test]
async fn tls_settings_of_the_kubeconfig_apply_with_and_without_a_default_provider() {
    let test = "tls_settings_of_the_kubeconfig_apply_with_and_without_a_default_provider";
    let Some(proxy) = proxy_in_own_process(test) else {
        return;
    };
    let port = proxy.addr().port();
    let use_kubeconfig = |cluster: &str, user: &str| {
        let text = format!(
            "current-context: test\n\
             contexts: [{{name: test, context: {{cluster: test, user: test}}}}]\n\
             clusters: [{{name: test, cluster: {{{cluster}}}}}]\n\
             users: [{{name: test, user: {{{user}}}}}]\n"
        );
        fs::write(variable("KUBECONFIG"), text).unwrap();
    };

    // The server's certificate is valid for its address, but not for its name.
    let by_addr = format!("server: 'https://127.0.0.1:{port}'");
    let by_name = format!("server: 'https://localhost:{port}'");
    let authority = format!("certificate-authority: {}", variable("SERVER_CERTIFICATE"));
    let trusted = format!("{by_addr}, {authority}");

    let admin = variable("ADMIN_CERTIFICATE");
    let pem = fs::read_to_string(&admin).unwrap();
    let encoded = run(Command::new("openssl").args(["base64", "-A"]), &pem);
    let files = format!("client-certificate: {admin}, client-key: {admin}");
    let inline = format!("client-certificate-data: {encoded}, client-key-data: {encoded}");
    let impersonating = format!("{files}, as: nobody");

    for (cluster, user, refusal) in [
        (trusted.clone(), &files, None),
        (trusted.clone(), &inline, None),
        (trusted.clone(), &impersonating, Some("forbidden")),
        (by_addr.clone(), &files, Some("peer certificate")),
        (
            format!("{by_addr}, certificate-authority: {admin}"),
            &files,
            Some("peer certificate"),
        ),
        (
            format!("{by_name}, {authority}"),
            &files,
            Some("not valid for name"),
        ),
        (
            format!("{by_name}, {authority}, tls-server-name: 127.0.0.1"),
            &files,
            None,
        ),
        (format!("{by_name}, insecure-skip-tls-verify: true"), &files, None),
        (
            format!("{trusted}, proxy-url: 'http://127.0.0.1:1'"),
            &files,
            Some("http-proxy"),
        ),
    ] {
        use_kubeconfig(&cluster, user);
        let result = AnyWitness::open("kubernetes:tls").unwrap().read().await;
        let report = doctor("kubernetes:tls", &[]);

        match (result, refusal) {
            (Ok(_), None) => assert!(report.starts_with("ok"), "{cluster}: {report}"),
            (Err(error), Some(refusal)) => {
                assert!(error.to_string().contains(refusal), "{cluster}: {error}");
                assert!(report.contains(refusal), "{cluster}: {report}");
            }
            (result, _) => panic!("{cluster}: {result:?}"),
        }
    }

    // Only kube's client can use a certificate from a credential plugin.
    let folder = Folder::new();
    let credential = serde_json::json!({"status": {"clientCertificateData": pem, "clientKeyData": pem}});
    let path = folder.path("credential");
    fs::write(&path, credential.to_string()).unwrap();
    let plugin = format!("apiVersion: client.authentication.k8s.io/v1, command: cat, args: [{path}]");
    use_kubeconfig(&trusted, &format!("exec: {{{plugin}}}"));

    let error = AnyWitness::open("kubernetes:tls")
        .unwrap()
        .read()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("install_default"), "{error}");
    let report = doctor("kubernetes:tls", &[]);
    assert!(report.starts_with("ok"), "{report}");
}
