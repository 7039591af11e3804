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

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_for_an_admission_policy_but_not_for_another_writer() {
    if proxy_in_own_process("check_fails_for_an_admission_policy_but_not_for_another_writer").is_none() {
        return;
    }

    // Another client first creates the Lease, and then changes it.
    let witness = AnyWitness::open("kubernetes:policed").unwrap();
    let other = AnyWitness::open("kubernetes:policed").unwrap();
    for (old, new) in [(None, "first"), (Some("first"), RELEASED)] {
        witness.read().await.unwrap();
        assert_eq!(other.swap(old, new).await, Ok(true));
        assert_eq!(witness.check().await, Ok(()));
    }

    let policy = "
        apiVersion: admissionregistration.k8s.io/v1
        kind: ValidatingAdmissionPolicy
        metadata: {name: no-records}
        spec:
          matchConstraints:
            resourceRules: [{apiGroups: ['*'], apiVersions: ['*'], operations: ['*'], resources: [leases]}]
          matchConditions: [{name: policed, expression: \"request.name.startsWith('policed')\"}]
          validations: [{expression: '!has(object.metadata.annotations)', message: no annotations}]";
    let binding = "
        apiVersion: admissionregistration.k8s.io/v1
        kind: ValidatingAdmissionPolicyBinding
        metadata: {name: no-records}
        spec: {policyName: no-records, validationActions: [Deny]}";
    kubectl("create --filename -", policy);
    kubectl("create --filename -", binding);

    // The server needs a moment until it applies the policy.
    let refused = async {
        while other.swap(Some(RELEASED), RELEASED).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(crate::PATIENCE, refused).await.unwrap();
    for url in ["kubernetes:policed", "kubernetes:policed-and-new"] {
        let report = doctor(url, &[]);
        assert!(report.contains("no annotations (422)"), "{report}");
    }
}

#[test]
fn server_in_no_proxy_is_reached_directly() {
    let proxy = ("HTTPS_PROXY", "http://me:secret-1@127.0.0.1:1");
    let kubeconfig = variable("ADMIN_KUBECONFIG");
    let report = |list| {
        let variables = [proxy, ("NO_PROXY", list), ("KUBECONFIG", &kubeconfig)];
        doctor("kubernetes:direct", &variables)
    };

    assert!(report("other.example,127.0.0.0/8").contains("can be read and written"));
    assert!(report("other.example").contains("names a proxy"));
}

#[tokio::test]
async fn failed_credentials_are_named_but_not_shown() {
    let Some(proxy) = proxy_in_own_process("failed_credentials_are_named_but_not_shown") else {
        return;
    };
    let use_user = |user: &serde_json::Value| {
        let cluster = serde_json::json!({
            "server": format!("https://{}", proxy.addr()),
            "certificate-authority": variable("SERVER_CERTIFICATE"),
        });
        let kubeconfig = serde_json::json!({
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": user}],
        });
        fs::write(variable("KUBECONFIG"), kubeconfig.to_string()).unwrap();
    };
    let plugin = |command: &str, script: &str| {
        let version = "client.authentication.k8s.io/v1";
        serde_json::json!({"exec": {"apiVersion": version, "command": command, "args": ["-c", script]}})
    };
    let error = async || {
        let witness = AnyWitness::open("kubernetes:credentials").unwrap();
        let error = witness.read().await.unwrap_err().to_string();
        assert!(!error.contains("secret-"), "{error}");
        error
    };

    let pasted_key = serde_json::json!({
        "client-certificate": variable("ADMIN_CERTIFICATE"),
        "client-key": "-----BEGIN PRIVATE KEY-----\nsecret-1",
    });
    for (user, expected) in [
        (
            plugin("no-such-plugin", "secret-1"),
            "\"no-such-plugin\" failed to start",
        ),
        (
            plugin("sh", "echo secret-1; exit 7"),
            "\"sh\" failed (exit status: 7)",
        ),
        (
            plugin("sh", "echo secret-1"),
            "\"sh\" returned no valid credentials",
        ),
        (pasted_key, "client-key"),
    ] {
        use_user(&user);
        for text in [error().await, doctor("kubernetes:credentials", &[])] {
            assert!(text.contains(expected), "{text}");
        }
    }

    // This plugin works once. Its token has expired, so the first request runs it again.
    let folder = Folder::new();
    let used = folder.path("used");
    let credential = r#"{"status": {"token": "secret-1", "expirationTimestamp": "2020-01-01T00:00:00Z"}}"#;
    let script = format!("echo '{credential}'; test -e {used} && exit 7; touch {used}");
    use_user(&plugin("sh", &script));
    let error = error().await;
    assert!(error.contains("\"sh\" failed (exit status: 7)"), "{error}");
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
