//! Checks which TLS provider the witnesses use, by what they offer to a server.
//!
//! What is tested depends on the `tls-*` features. `.ci/run` tries ring, both, and neither.

use futures_lite::future::block_on;
use quorate_witness::{AnyWitness, Witness as _};
use rustls::crypto::CryptoProvider;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::process::{self, Command};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

const PATIENCE: Duration = Duration::from_secs(60);
const KUBERNETES: &str = "kubernetes:orders";

/// Runs a test in a new process, which has no default provider, and a kubeconfig that leads to `Server`.
fn in_own_process(test: impl FnOnce(Server)) {
    if env::var_os("QUORATE_TEST_CHILD").is_some() {
        return test(Server::start());
    }

    let name = thread::current().name().unwrap().to_owned();
    let kubeconfig = env::temp_dir().join(format!("quorate-{}-{name}", process::id()));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", &name])
        .env("QUORATE_TEST_CHILD", "1")
        .env("KUBECONFIG", &kubeconfig)
        .env_remove("HTTPS_PROXY")
        .env_remove("https_proxy")
        .output()
        .unwrap();
    let _ = fs::remove_file(kubeconfig);

    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
}

struct Server(TcpListener);

impl Server {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();

        let addr = listener.local_addr().unwrap();
        let kubeconfig = format!(
            "current-context: test\n\
             contexts: [{{name: test, context: {{cluster: test}}}}]\n\
             clusters: [{{name: test, cluster: {{server: 'https://{addr}', insecure-skip-tls-verify: true}}}}]\n"
        );
        fs::write(env::var_os("KUBECONFIG").unwrap(), kubeconfig).unwrap();
        Self(listener)
    }

    fn postgres_url(&self, ssl_mode: &str) -> String {
        let addr = self.0.local_addr().unwrap();
        format!("postgres://app@{addr}/shop?row=orders&sslmode={ssl_mode}")
    }

    /// Lets a witness make a call, and returns its connection.
    fn accept_from(&self, url: &str) -> TcpStream {
        let witness = AnyWitness::open(url).unwrap();
        let call = thread::spawn(move || block_on(witness.read()));

        let started = Instant::now();
        loop {
            if let Ok((stream, _)) = self.0.accept() {
                stream.set_nonblocking(false).unwrap();
                stream.set_read_timeout(Some(PATIENCE)).unwrap();
                return stream;
            }
            assert!(!call.is_finished(), "{url}: {:?}", call.join());
            assert!(started.elapsed() < PATIENCE, "{url} did not connect");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the key exchange groups that each of the two witnesses offers.
    #[cfg(any(feature = "tls-ring", feature = "tls-aws-lc-rs"))]
    fn offered_groups(&self) -> [Vec<rustls::NamedGroup>; 2] {
        use std::io::Write as _;

        let kubernetes = self.accept_from(KUBERNETES);
        let mut postgres = self.accept_from(&self.postgres_url("require"));
        let mut ssl_request = [0; 8];
        postgres.read_exact(&mut ssl_request).unwrap();
        postgres.write_all(b"S").unwrap();

        [kubernetes, postgres].map(|mut stream| {
            let mut acceptor = rustls::server::Acceptor::default();
            loop {
                assert_ne!(acceptor.read_tls(&mut stream).unwrap(), 0);
                if let Some(accepted) = acceptor.accept().unwrap() {
                    return accepted.client_hello().named_groups().unwrap().to_vec();
                }
            }
        })
    }
}

#[test]
fn postgres_without_tls_needs_no_provider() {
    in_own_process(|server| {
        AnyWitness::open("postgres://%2Frun%2Fpostgresql/shop?row=orders&sslmode=prefer").unwrap();

        // A startup message has a length, and then the protocol's major version.
        let mut stream = server.accept_from(&server.postgres_url("disable"));
        let mut header = [0; 6];
        stream.read_exact(&mut header).unwrap();
        assert_eq!(header[4..], [0, 3]);
        assert!(CryptoProvider::get_default().is_none());
    });
}

#[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
#[test]
fn witness_that_may_need_tls_fails_to_open_without_a_provider() {
    in_own_process(|server| {
        let modes = ["allow", "prefer", "require", "verify-ca", "verify-full"];
        let mut urls = modes.map(|mode| server.postgres_url(mode)).to_vec();
        urls.push("postgres://%2Frun%2Fpostgresql,db/shop?row=orders".to_owned());
        urls.push(KUBERNETES.to_owned());

        for url in urls {
            let error = AnyWitness::open(&url).unwrap_err().to_string();
            assert!(error.contains("tls-ring or tls-aws-lc-rs"), "{url}: {error}");
        }
    });
}

#[cfg(any(feature = "tls-ring", feature = "tls-aws-lc-rs"))]
#[test]
fn feature_selects_the_provider_without_installing_it() {
    in_own_process(|server| {
        for groups in server.offered_groups() {
            // Only aws-lc-rs has a post-quantum key exchange.
            let is_aws_lc = groups.contains(&rustls::NamedGroup::X25519MLKEM768);
            assert_eq!(is_aws_lc, cfg!(feature = "tls-aws-lc-rs"), "{groups:?}");
        }
        assert!(CryptoProvider::get_default().is_none());
    });
}

#[cfg(feature = "tls-ring")]
#[test]
fn installed_provider_wins_over_the_features() {
    use rustls::crypto::ring;

    in_own_process(|server| {
        #[allow(deprecated, reason = "any provider will do")]
        let mut provider = ring::default_provider();
        provider.kx_groups = vec![ring::kx_group::SECP384R1];
        provider.install_default().unwrap();

        for groups in server.offered_groups() {
            assert_eq!(groups, [rustls::NamedGroup::secp384r1]);
        }
    });
}
