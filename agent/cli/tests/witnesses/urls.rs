//! URLs, variables and certificates for Postgres. `psql` and the witness must agree on each of them.

use crate::server::Server;
use crate::{doctor, run, sql};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

const WORKS: bool = true;
const FAILS: bool = false;

/// A server whose user `app` has the password `secret-1`, and these rules for connections over TCP.
struct Checked(Server);

impl Checked {
    fn start(rules: &str) -> Self {
        let server = Server::start(&[]);
        sql(&server.url("admin"), "alter role app password 'secret-1'");
        fs::write(
            server.folder.path("data/pg_hba.conf"),
            format!("local all all trust\n{rules}"),
        )
        .unwrap();
        // The server reads the rules together with its settings.
        server.set("work_mem", "5MB");
        Self(server)
    }

    fn write_private(&self, name: &str, text: &str) {
        let path = self.0.folder.path(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Creates `NAME.crt` and `NAME.key`.
    fn certificate(&self, name: &str, common_name: &str, arguments: &str) {
        let arguments = format!(
            "req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout {name}.key -out {name}.crt \
             -subj /CN={common_name} {arguments}"
        );
        fs::write(self.0.folder.path("empty.cnf"), "").unwrap();
        let mut openssl = self.0.folder.command("openssl");
        run(
            openssl.args(arguments.split(' ')).args(["-config", "empty.cnf"]),
            "",
        );
    }

    fn serve(&self, name: &str) {
        self.0.set("ssl_key_file", &format!("../{name}.key"));
        self.0.set("ssl_cert_file", &format!("../{name}.crt"));
        self.0.set("ssl", "on");
    }

    /// Connects with both clients. In the URL and the variables, `PORT` stands for the port, and `~/` for the folder of
    /// the server. Returns the lines of `quorate doctor`.
    #[track_caller]
    fn check(&self, works: bool, url: &str, variables: &[(&str, &str)]) -> String {
        let home = self.0.folder.path("");
        let fill = |text: &str| {
            text.replace("PORT", &self.0.port.to_string())
                .replace("~/", &home)
        };
        let values: Vec<_> = variables.iter().map(|(_, value)| fill(value)).collect();
        let names = variables.iter().map(|&(name, _)| name);
        let mut variables: Vec<_> = names.zip(values.iter().map(String::as_str)).collect();
        variables.push(("HOME", &home));
        let mut psql = Command::new("psql");
        let psql = psql
            .args(["-w", "-c", "", &fill(url)])
            .envs(variables.clone())
            .output()
            .unwrap();
        assert_eq!(psql.status.success(), works, "psql: {url} {psql:?}");
        let separator = if url.contains('?') { '&' } else { '?' };
        let lines = doctor(&format!("{}{separator}row=test", fill(url)), &variables);
        assert_eq!(lines.contains("can be read and written"), works, "{url}: {lines}");
        lines
    }
}

#[test]
fn passwords_are_found_as_by_psql() {
    let server = Checked::start("host all all all scram-sha-256\n");
    let url = "postgres://app@127.0.0.1:PORT/postgres";

    server.check(FAILS, url, &[]);
    server.check(
        WORKS,
        "postgresql://app:secret%2D1@localhost:PORT/postgres?sslmode=allow",
        &[],
    );
    server.check(
        WORKS,
        "postgres:///postgres?host=~/&port=PORT&user=app&sslmode=require",
        &[],
    );
    server.check(
        WORKS,
        "postgres://127.0.0.1:PORT/postgres",
        &[("PGUSER", "app"), ("PGPASSWORD", "secret-1")],
    );

    server.check(
        FAILS,
        &format!("{url}?password=secret-2"),
        &[("PGPASSWORD", "secret-1")],
    );
    server.check(FAILS, &format!("{url}?password=secret-1&sslmode=require"), &[]);

    let parameters =
        "application_name=x&connect_timeout=30&keepalives_idle=5&gssencmode=disable&options=-c%20geqo%3Doff";
    server.check(WORKS, &format!("{url}?password=secret-1&{parameters}"), &[]);
    let lines = server.check(FAILS, &format!("{url}?password=secret-1&service=other"), &[]);
    assert!(lines.contains("the parameter service"), "{lines}");

    server.write_private(
        "file",
        "*:*:other:app:secret-2\n127.0.0.1:*:postgres:app:secret-1\n",
    );
    server.check(WORKS, &format!("{url}?passfile=~/file"), &[]);
    server.check(WORKS, url, &[("PGPASSFILE", "~/file")]);

    server.write_private(".pgpass", "*:*:*:*:secret-1\n");
    server.check(WORKS, url, &[]);
}

/// Unlike `psql`, which sends the password to whoever asks.
#[test]
fn password_does_not_cross_a_network_in_clear_text() {
    let server =
        Checked::start("host all app all password\nhost all scram all scram-sha-256\nhost all old all md5\n");
    sql(
        &server.0.socket_url("admin"),
        "create role scram login password 'secret-1' in role app;
        set password_encryption = md5; set client_min_messages = error;
        create role old login password 'secret-1' in role app",
    );

    // This address leads to our own server too, but it is not a loopback address.
    let remote = "0.0.0.0";
    let report = |user: &str, host: &str, query: &str| {
        let port = server.0.port;
        let url = format!("postgres://{user}:secret-1@{host}:{port}/postgres?row=test&{query}");
        doctor(&url, &[])
    };

    for query in ["", "sslmode=allow", "sslmode=prefer"] {
        let lines = report("app", remote, query);
        assert!(lines.contains("refused to send the password"), "{query}: {lines}");
    }
    for (user, host, query) in [
        ("app", remote, "sslmode=disable"),
        ("app", "127.0.0.1", ""),
        ("scram", remote, ""),
        ("old", remote, ""),
    ] {
        let lines = report(user, host, query);
        assert!(lines.starts_with("ok"), "{user} at {host}: {lines}");
    }

    server.certificate("server", "db", "-x509");
    server.serve("server");
    for query in ["", "sslmode=allow", "sslmode=require"] {
        let lines = report("app", remote, query);
        assert!(lines.starts_with("ok"), "{query}: {lines}");
    }

    // After a failed handshake, `prefer` tries again without TLS.
    server.certificate("other", "db", "-x509");
    let distrust = format!("sslrootcert={}", server.0.folder.path("other.crt"));
    let lines = report("app", remote, &distrust);
    assert!(lines.contains("refused to send the password"), "{lines}");
}

/// Some other clients accept the content of a file in place of its path.
#[test]
fn content_in_place_of_a_path_is_never_shown() {
    let server = Checked::start("host all all all trust\n");
    server.certificate("client", "app", "-x509");
    let certificate = server.0.folder.path("client.crt");
    let url = format!("{}&sslmode=verify-full", server.0.url("app"));

    // A missing password file is no error, but a name that is too long is one.
    let pem = "-----BEGIN PRIVATE KEY-----\nsecret-1\n-----END PRIVATE KEY-----\n";
    for (content, name, expected) in [
        (pem, "PGSSLKEY", "sslkey"),
        (&"secret-1".repeat(40), "PGPASSFILE", "passfile"),
        (pem, "PGSSLROOTCERT", "sslrootcert"),
    ] {
        // `doctor` fails if any line has a secret.
        let lines = doctor(&url, &[("PGSSLCERT", &certificate), (name, content)]);
        assert!(
            lines.contains(&format!("{expected} (the path of a file")),
            "{lines}"
        );
    }

    let lines = doctor(&url, &[("PGSSLCERT", &certificate), ("PGSSLKEY", &certificate)]);
    assert!(
        lines.contains(&format!("sslkey {certificate}: must be")),
        "{lines}"
    );
}

#[test]
fn password_file_is_read_at_each_connect() {
    let server = Checked::start("host all all all scram-sha-256\n");
    let url = format!(
        "{}&passfile={}",
        server.0.url("app"),
        server.0.folder.path("file")
    );
    let witness = quorate_witness::AnyWitness::open(&url).unwrap();
    for (password, works) in [("secret-2", FAILS), ("secret-1", WORKS)] {
        server.write_private("file", &format!("*:*:*:*:{password}"));
        let read = quorate_witness::Witness::read(&witness);
        assert_eq!(smol::block_on(read).is_ok(), works);
    }
}

#[test]
fn certificates_are_verified_as_by_psql() {
    let server = Checked::start("hostssl all all all scram-sha-256\n");
    let authority = "-x509 -addext basicConstraints=CA:TRUE";
    server.certificate("ca", "authority", authority);
    // It has the name of the real authority, but another key.
    server.certificate("forged", "authority", authority);

    let signed = "-CA ca.crt -CAkey ca.key";
    let url = |host: &str, query: &str| {
        format!("postgres://app:secret-1@{host}:PORT/postgres?hostaddr=127.0.0.1&{query}")
    };

    for (name, common_name, arguments, root) in [
        (
            "debian",
            "db",
            "-x509 -addext subjectAltName=DNS:db".to_owned(),
            "debian",
        ),
        ("manual", "db", authority.to_owned(), "manual"),
        ("version-1", "db", format!("-x509v1 {signed}"), "ca"),
        (
            "address",
            "db",
            "-x509 -addext subjectAltName=IP:127.0.0.1".to_owned(),
            "address",
        ),
        (
            "private",
            "other",
            format!("-x509 {signed} -addext subjectAltName=DNS:db"),
            "ca",
        ),
    ] {
        server.certificate(name, common_name, &arguments);
        server.serve(name);

        for protocol in ["TLSv1.2", "TLSv1.3"] {
            server.0.set("ssl_max_protocol_version", protocol);
            let lines = server.check(
                WORKS,
                &url("db", &format!("sslmode=verify-full&sslrootcert=~/{root}.crt")),
                &[],
            );
            assert!(!lines.contains("warn"), "{name}: {lines}");
        }

        for mode in ["allow", "prefer", "require"] {
            let lines = server.check(WORKS, &url("other", &format!("sslmode={mode}")), &[]);
            assert!(lines.contains("verify-full"), "{name}: {lines}");
        }

        for (works, host, query) in [
            (FAILS, "db", "sslmode=disable".to_owned()),
            (FAILS, "db", "sslmode=verify-full".to_owned()),
            (FAILS, "db", "sslmode=verify-ca".to_owned()),
            (FAILS, "db", "sslmode=require&sslrootcert=~/forged.crt".to_owned()),
            (
                FAILS,
                "db",
                "sslmode=verify-full&sslrootcert=~/forged.crt".to_owned(),
            ),
            (
                FAILS,
                "other",
                format!("sslmode=verify-full&sslrootcert=~/{root}.crt"),
            ),
            (
                WORKS,
                "other",
                format!("sslmode=verify-ca&sslrootcert=~/{root}.crt&channel_binding=require"),
            ),
        ] {
            server.check(works, &url(host, &query), &[]);
        }
    }
    server.check(FAILS, &url("db", ""), &[("PGSSLMODE", "verify-full")]);

    // Neither the certificate of a server nor an authority for other names may sign this name.
    let limited = "-addext nameConstraints=permitted;DNS:other.example";
    server.certificate("leaf", "other", "-x509 -addext basicConstraints=CA:FALSE");
    server.certificate("limited", "limited", &format!("{authority} {limited}"));
    for signer in ["leaf", "limited"] {
        server.certificate(
            "wrong",
            "db.example",
            &format!("-x509 -CA {signer}.crt -CAkey {signer}.key"),
        );
        server.serve("ca");
        server.serve("wrong");
        server.check(
            FAILS,
            &url(
                "db.example",
                &format!("sslmode=verify-full&sslrootcert=~/{signer}.crt"),
            ),
            &[],
        );
    }

    let past = "-not_before 20200101000000Z -not_after 20210101000000Z";
    server.certificate("expired", "db", &format!("{authority} {past}"));
    server.serve("expired");
    server.check(
        FAILS,
        &url("db", "sslmode=verify-full&sslrootcert=~/expired.crt"),
        &[],
    );
}

#[test]
fn client_certificate_is_sent_and_prefer_falls_back() {
    let server = Checked::start("hostssl all app all cert\nhostnossl all admin all trust\n");
    server.certificate("ca", "authority", "-x509 -addext basicConstraints=CA:TRUE");
    server.certificate("client", "app", "-x509v1 -CA ca.crt -CAkey ca.key");
    // `psql` wants a key of its own user.
    server.write_private(
        "own.key",
        &fs::read_to_string(server.0.folder.path("client.key")).unwrap(),
    );
    server.0.set("ssl_ca_file", "../ca.crt");
    server.serve("ca");
    let url = "postgres://app@127.0.0.1:PORT/postgres";
    server.check(FAILS, url, &[]);
    server.check(
        WORKS,
        &format!("{url}?sslcert=~/client.crt&sslkey=~/own.key"),
        &[],
    );
    server.check(WORKS, "postgres://admin@127.0.0.1:PORT/postgres", &[]);
    server.check(
        FAILS,
        "postgres://admin@127.0.0.1:PORT/postgres?sslmode=require",
        &[],
    );
}
