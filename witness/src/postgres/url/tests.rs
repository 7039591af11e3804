use super::*;

/// Adds a row to a URL that names none.
fn with_row(url: &str) -> String {
    match url.rsplit('/').next() {
        _ if url.contains("row=") => url.to_owned(),
        Some(end) if !end.contains('?') && !end.contains('=') => format!("{url}?row=a"),
        _ => format!("{url}&row=a"),
    }
}

fn parse(url: &str) -> Result<Url, Error> {
    Url::parse(&with_row(url), |_| None)
}

fn error(url: &str) -> String {
    parse(url)
        .err()
        .unwrap_or_else(|| panic!("{url} is accepted"))
        .to_string()
}

#[test]
fn spellings_of_one_record_have_one_normal_form() {
    for (expected, urls) in [
        (
            "postgres://db/shop?row=a",
            &[
                "postgresql://me:pw@DB:5432/shop?sslmode=require&options=-c%20search_path%3Dmine",
                "postgres://other:1/x?host=db&port=5432&dbname=sh%6Fp&schema=quorate&row=a",
            ][..],
        ),
        (
            "postgres://[::1]:6432,db/shop?schema=a%20b&row=c%26d",
            &["postgres://db,[0::1]:6432/shop?row=c%26d&schema=a%20b"],
        ),
        (
            "postgres://db/shop?row=a&hostaddr=10.0.0.1",
            &["postgres://db/shop?sslmode=require&hostaddr=10.0.0.1"],
        ),
        (
            "postgres://%2Frun%2Fpg:1/shop?row=orders",
            &[
                "postgres://%2Frun%2Fpg:1/shop?row=orders",
                "postgres:///shop?host=/run/pg&port=1&row=orders",
            ],
        ),
    ] {
        for url in urls {
            assert_eq!(parse(url).unwrap().normal_form(), expected);
        }
    }
}

#[test]
fn variables_give_defaults_but_never_choose_record() {
    let variable = |name: &str| match name {
        "PGSSLMODE" => Some("verify-full".to_owned()),
        "PGPORT" => Some("1".to_owned()),
        "PGUSER" | "PGPASSWORD" | "PGHOST" | "PGHOSTADDR" | "PGDATABASE" | "PGOPTIONS" => {
            Some(name.to_owned())
        }
        _ => None,
    };

    let url = Url::parse("postgres://db/shop?row=a", variable).unwrap();
    assert_eq!(url.normal_form(), "postgres://db/shop?row=a");
    assert_eq!(
        (url.login.get_user(), url.password.as_deref()),
        (Some("PGUSER"), Some("PGPASSWORD"))
    );
    assert_eq!(
        (url.ssl_mode, url.login.get_options()),
        (SslMode::VerifyFull, None)
    );

    let url = Url::parse("postgres://me:pw@db/shop?row=a&sslmode=allow", variable).unwrap();
    assert_eq!(
        (url.password.as_deref(), url.ssl_mode),
        (Some("pw"), SslMode::Allow)
    );

    for url in [
        "postgres://db",
        "postgres://me@db/",
        "postgres:///shop",
        "postgres://db,/shop",
    ] {
        assert!(Url::parse(&with_row(url), variable).is_err(), "{url}");
    }
}

#[test]
fn password_may_have_special_characters() {
    for (url, password) in [
        ("postgres://me:a#b@db/shop", "a#b"),
        ("postgres://me:a?b:c@db/shop", "a?b:c"),
        ("postgres://me:a%2Fb%40c@db/shop", "a/b@c"),
        ("postgres://me:a@b@db/shop", "a@b"),
        ("postgres://db/shop?user=me@server&password=a@b+c", "a@b+c"),
    ] {
        let url = parse(url).unwrap();
        assert_eq!(
            (url.password.as_deref(), &*url.normal_form()),
            (Some(password), "postgres://db/shop?row=a")
        );
    }
}

#[test]
fn url_is_refused_without_row() {
    for url in ["postgres://db/shop", "postgres://db/shop?row="] {
        let error = Url::parse(url, |_| None).err().unwrap().to_string();
        assert!(error.contains("?row=orders"), "{error}");
    }
}

#[test]
fn parameters_of_sqlx_are_understood() {
    let query = "ssl-mode=VERIFY-CA&ssl-ca=/ca&ssl-cert=/cert&ssl-key=/key&statement-cache-capacity=0\
        &options=-c+jit%3Doff&options[search_path]=a,+b&options%5Bgeqo%5D=off";
    let url = parse(&format!("postgres://db/shop?{query}")).unwrap();
    assert_eq!(
        (url.ssl_mode, url.roots),
        (SslMode::VerifyCa, Roots::Named("/ca".into()))
    );
    assert_eq!(
        (url.ssl_cert, url.ssl_key),
        (Some("/cert".into()), Some("/key".into()))
    );
    assert_eq!(
        url.login.get_options(),
        Some(r"-c jit=off -c search_path=a,\ b -c geqo=off")
    );
}

#[test]
fn error_names_parameter() {
    for (query, expected) in [
        ("pool_size=5", "without the parameter pool_size"),
        ("password=x&sslcrl=/a", "without the parameter sslcrl"),
        ("sslmode=strict", "sslmode is one of disable, allow,"),
        ("sslmode=require&sslrootcert=system", "sslmode is verify-full"),
        ("target_session_attrs=standby", "target_session_attrs is one of"),
        ("connect_timeout=soon", "connect_timeout is a number"),
        ("port=1,2", "one port and one hostaddr per host"),
        ("hostaddr=db", "hostaddr is an IP address"),
    ] {
        let error = error(&format!("postgres://db/shop?{query}"));
        assert!(error.contains(expected), "{query}: {error}");
    }
}

#[test]
fn malformed_url_is_refused_without_any_piece_of_password() {
    for url in [
        "postgres://me:secret/shop",
        "postgres://me:secret%40db/shop",
        "postgres://me:secret%@db/shop",
        "postgres://me:12/secret@db/shop",
        "postgres://me:a@secret/secret@db/shop",
        "postgres://me:12/a?secret=b@db/shop",
        "postgres://me:12/a?secret@db/shop",
        "postgres://db?password=a@secret/shop",
        "postgres://db/shop?password=a&secret=b",
        "postgres://db/shop?password=a&secret",
        "postgres://db/shop&password=secret",
        "postgres://db/shop?sslrootcert=/a;password=secret",
        "postgres://db/shop?sslmode=secret",
        "postgres://db/shop?row=a;Password=secret",
        "postgres://db/shop?password=a&sslsecret=1",
        "postgres://me%3Asecret%40db/shop",
        "postgres://me%3Asecret@db/shop",
        "postgres:host=db password=secret",
    ] {
        assert!(!error(url).contains("secret"), "{url}");
    }
}

#[test]
fn warning_is_given_unless_server_is_verified_or_local() {
    for (query, warns) in [
        ("", true),
        ("sslmode=require", true),
        ("sslmode=verify-ca", false),
        ("sslrootcert=system", false),
        ("host=/run/pg", false),
    ] {
        let url = parse(&format!("postgres://db/shop?row=a&{query}")).unwrap();
        assert_eq!(url.warning().is_some(), warns, "{query}");
    }
}
