//! Parses a URL as `psql` does (PostgreSQL manual, "Connection Strings").
//!
//! The URL alone selects the record, so no environment variable can supply a host, a port or a database.
//! Errors never echo a value, because any part of a malformed URL can be a piece of the password.

#[cfg(test)]
mod tests;

use crate::Error;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use socket2::TcpKeepalive;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_postgres::config::{ChannelBinding, SslNegotiation};

const FORM: &str = "postgres://USER:PASSWORD@HOST/DATABASE?row=NAME";
const DEFAULT_PORT: u16 = 5432;
/// Not `public`, because migration tools drop unknown tables there, and web APIs expose them.
const DEFAULT_SCHEMA: &str = "quorate";
/// Postgres truncates longer database and schema names, so two names could refer to the same one.
const MAX_NAME_LEN: usize = 63;
/// The characters that are encoded in the normal form.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The supported parameters, each with the environment variable that provides its default.
const PARAMETERS: &[(&str, Option<&str>)] = &[
    ("application_name", Some("PGAPPNAME")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("client_encoding", None),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("dbname", None),
    ("fallback_application_name", None),
    ("gssencmode", Some("PGGSSENCMODE")),
    ("host", None),
    ("hostaddr", None),
    ("keepalives", None),
    ("keepalives_count", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("options", None),
    ("passfile", Some("PGPASSFILE")),
    ("password", Some("PGPASSWORD")),
    ("port", None),
    ("row", None),
    ("schema", None),
    ("sslcert", Some("PGSSLCERT")),
    ("sslcompression", None),
    ("sslkey", Some("PGSSLKEY")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslnegotiation", Some("PGSSLNEGOTIATION")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("statement-cache-capacity", None),
    ("target_session_attrs", None),
    ("tcp_user_timeout", None),
    ("user", Some("PGUSER")),
];
/// sqlx's alternative names for parameters, so that a service can use one URL for both.
const ALIASES: [(&str, &str); 5] = [
    ("ssl-ca", "sslrootcert"),
    ("ssl-cert", "sslcert"),
    ("ssl-key", "sslkey"),
    ("ssl-mode", "sslmode"),
    ("ssl-root-cert", "sslrootcert"),
];
/// `psql`'s remaining parameters. Their names are safe to show in an error, even when they follow a password.
const UNSUPPORTED: &str = "gssdelegation gsslib krbsrvname load_balance_hosts max_protocol_version \
    min_protocol_version replication require_auth requirepeer requiressl service ssl_max_protocol_version \
    ssl_min_protocol_version sslcertmode sslcrl sslcrldir sslkeylogfile sslpassword sslsni";
/// Variables that make `psql` reject some servers. Ignoring them would be less safe than the user expects.
const UNSUPPORTED_VARIABLES: [&str; 5] = [
    "PGREQUIREAUTH",
    "PGREQUIREPEER",
    "PGREQUIRESSL",
    "PGSSLCRL",
    "PGSSLCRLDIR",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The trusted certificates.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Roots {
    Named(PathBuf),
    /// The default file in the home directory.
    Default(Option<PathBuf>),
    System,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// A name, an IP address, or the directory of a Unix socket.
    pub(super) name: String,
    /// The address from `hostaddr`, which is used instead of resolving the name.
    pub(super) addr: Option<IpAddr>,
    pub(super) port: u16,
}

impl Host {
    /// Parses corresponding entries of the `host`, `port` and `hostaddr` lists. The last two may be empty.
    fn parse(name: &str, port: &str, addr: &str) -> Result<Self, Error> {
        // Host names are case-insensitive, but socket directories are not.
        let name = if name.starts_with('/') {
            name.to_owned()
        } else {
            name.to_ascii_lowercase()
        };

        let addr = match addr {
            "" => None,
            addr => Some(
                addr.parse()
                    .map_err(|_| invalid_parameter("hostaddr", "an IP address"))?,
            ),
        };

        let port = match port.parse() {
            Ok(port @ 1..) => port,
            _ if port.is_empty() => DEFAULT_PORT,
            _ => {
                return Err(Error::new(format_args!("{FORM}, where each port is 1 to 65535")));
            }
        };

        Ok(Self { name, addr, port })
    }

    pub(super) fn is_socket(&self) -> bool {
        self.addr.is_none() && self.name.starts_with('/')
    }
}

/// Formats the host as it appears in a URL.
impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.parse() {
            Ok(IpAddr::V6(ip)) => write!(f, "[{ip}]")?,
            _ => utf8_percent_encode(&self.name, ENCODED).fmt(f)?,
        }
        match self.port {
            DEFAULT_PORT => Ok(()),
            port => write!(f, ":{port}"),
        }
    }
}

/// The settings from a URL. It does not implement `Debug`, because it holds the password.
pub(super) struct Url {
    pub(super) hosts: Vec<Host>,
    pub(super) database: String,
    pub(super) schema: String,
    pub(super) row: String,
    /// The settings that the client sends or checks when it logs in, except for the password and `sslmode`.
    pub(super) login: tokio_postgres::Config,
    pub(super) password: Option<String>,
    pub(super) passfile: Option<PathBuf>,
    pub(super) has_named_passfile: bool,
    pub(super) ssl_mode: SslMode,
    pub(super) roots: Roots,
    /// The file in which `psql` looks for revoked certificates.
    pub(super) revoked: Option<PathBuf>,
    pub(super) ssl_cert: Option<PathBuf>,
    pub(super) ssl_key: Option<PathBuf>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) keepalive: Option<TcpKeepalive>,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    pub(super) tcp_user_timeout: Option<Duration>,
}

fn malformed() -> Error {
    Error::new(format_args!(
        "{FORM}, with percent-encoding for @ / & and % in each part, such as %40 for @"
    ))
}

fn invalid_parameter(parameter: &str, allowed: &str) -> Error {
    Error::new(format_args!("a URL whose {parameter} is {allowed}"))
}

/// Percent-decodes text, rejecting incomplete escapes, invalid UTF-8 and NUL.
fn decode(text: &str) -> Result<String, Error> {
    let is_escape = |rest: &str| {
        rest.get(..2)
            .is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    if !text.split('%').skip(1).all(is_escape) {
        return Err(malformed());
    }

    let decoded = percent_decode_str(text).decode_utf8().map_err(|_| malformed())?;
    if decoded.contains('\0') {
        return Err(malformed());
    }
    Ok(decoded.into())
}

/// The parts of a URL, keyed by parameter name. Empty values are omitted.
struct Parameters(BTreeMap<&'static str, String>);

impl Parameters {
    fn split(url: &str) -> Result<Self, Error> {
        let (_, rest) = url.split_once("://").ok_or_else(malformed)?;

        // `psql` allows ? and # in a password, but no /.
        let user_end = rest.split('/').next().and_then(|start| start.rfind('@'));
        let (login, rest) = match user_end {
            Some(end) => (&rest[..end], &rest[end + 1..]),
            None => ("", rest),
        };
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, database) = place.split_once('/').unwrap_or((place, ""));
        let (names, ports): (Vec<_>, Vec<_>) = hosts.split(',').map(split_port).unzip();

        // These characters are left over from a password that contains a /, or from parameters that lack
        // their ?.
        if database.contains(['@', '&', '=']) || user.contains('?') {
            return Err(malformed());
        }

        let mut parameters = Self(BTreeMap::new());
        parameters.set("user", user)?;
        parameters.set("password", password)?;
        parameters.set("dbname", database)?;
        parameters.set("host", &names.join(","))?;
        parameters.set("port", &ports.join(","))?;
        parameters.add_query(query)?;
        Ok(parameters)
    }

    /// Adds the parameters that follow the `?`. They override the other parts of the URL.
    fn add_query(&mut self, query: &str) -> Result<(), Error> {
        // An unknown name may be a piece of an unescaped password, which errors must not show.
        let mut may_be_password = query.contains('@');

        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or_else(malformed)?;
            let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
            let name = alias.map_or(name, |&(_, name)| name);

            match PARAMETERS.iter().find(|(known, _)| *known == name) {
                // psql rejects `-c+`, so this URL was written for sqlx, which reads `+` as a space.
                Some(("options", _)) if value.starts_with("-c+") => {
                    self.set("options", &value.replace('+', " "))?;
                }
                Some((name, _)) => self.set(name, value)?,
                None if pair == "ssl=true" => self.set("sslmode", "require")?,
                None if name.starts_with("options") => self.add_option(name, value, may_be_password)?,
                None => return Err(unsupported(name, may_be_password)),
            }
            may_be_password |= name == "password";
        }
        Ok(())
    }

    /// Adds `options[SETTING]=VALUE`, which is sqlx's way to set one server setting.
    fn add_option(&mut self, name: &str, value: &str, may_be_password: bool) -> Result<(), Error> {
        let decoded = decode(name)?;
        let setting = decoded
            .strip_prefix("options[")
            .and_then(|rest| rest.strip_suffix(']'))
            .ok_or_else(|| unsupported(name, may_be_password))?;

        // sqlx reads `+` as a space. The server splits the options at each space that is not escaped.
        let value = decode(&value.replace('+', " "))?
            .replace('\\', "\\\\")
            .replace(' ', "\\ ");

        let options = format!("{} -c {setting}={value}", self.get("options").unwrap_or_default());
        self.set(
            "options",
            &utf8_percent_encode(options.trim_start(), ENCODED).to_string(),
        )
    }

    fn set(&mut self, name: &'static str, encoded: &str) -> Result<(), Error> {
        let value = decode(encoded)?;

        // A wrong separator can put a password into this value, where errors would print it.
        let is_suspect = match name {
            "user" => value.contains(':'),
            "host" if !value.starts_with('/') => value.contains('@'),
            _ => false,
        };
        if is_suspect || (name != "password" && value.to_ascii_lowercase().contains("password=")) {
            return Err(malformed());
        }

        if value.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name, value);
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(PARAMETERS.iter().any(|(known, _)| *known == name));
        self.0.get(name).map(String::as_str)
    }

    /// Returns the choice that a parameter names, ignoring case, or `None` if the parameter is missing.
    fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>, Error> {
        let Some(value) = self.get(name) else {
            return Ok(None);
        };

        for &(text, choice) in choices {
            if text.eq_ignore_ascii_case(value) {
                return Ok(Some(choice));
            }
        }

        let names: Vec<_> = choices.iter().map(|&(text, _)| text).collect();
        Err(invalid_parameter(name, &format!("one of {}", names.join(", "))))
    }

    /// Returns a numeric parameter, or `None` if it is missing or 0, which means the default.
    fn number(&self, name: &str) -> Result<Option<u32>, Error> {
        match self.get(name).unwrap_or("0").parse() {
            Ok(0) => Ok(None),
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(invalid_parameter(name, "a number from 0 to 4294967295")),
        }
    }

    fn seconds(&self, name: &str) -> Result<Option<Duration>, Error> {
        Ok(self
            .number(name)?
            .map(|seconds| Duration::from_secs(seconds.into())))
    }

    fn name(&self, name: &str, default: Option<&str>) -> Result<String, Error> {
        match self.get(name).or(default) {
            Some(value) if value.len() <= MAX_NAME_LEN => Ok(value.to_owned()),
            Some(_) => Err(invalid_parameter(name, "a name of at most 63 bytes")),
            None if name == "row" => Err(Error::new(
                "a URL with a row parameter that is unique to this service, such as ?row=orders",
            )),
            None => Err(Error::new(format_args!("{FORM}, with a database"))),
        }
    }

    fn hosts(&self) -> Result<Vec<Host>, Error> {
        let list = |name| self.get(name).unwrap_or_default().split(',').collect::<Vec<_>>();
        let names = list("host");
        let ports = list("port");
        let addrs = list("hostaddr");

        if names.contains(&"") {
            return Err(Error::new(format_args!("{FORM}, with a host")));
        }
        if ![1, names.len()].contains(&ports.len()) || (addrs != [""] && addrs.len() != names.len()) {
            return Err(Error::new("a URL with one port and one hostaddr per host"));
        }

        // A single port applies to every host, and so does an empty `hostaddr`.
        names
            .iter()
            .zip(ports.iter().cycle())
            .zip(addrs.iter().cycle())
            .map(|((name, port), addr)| Host::parse(name, port, addr))
            .collect()
    }

    fn ssl_mode(&self, roots: &Roots) -> Result<SslMode, Error> {
        let choices = [
            ("disable", SslMode::Disable),
            ("allow", SslMode::Allow),
            ("prefer", SslMode::Prefer),
            ("require", SslMode::Require),
            ("verify-ca", SslMode::VerifyCa),
            ("verify-full", SslMode::VerifyFull),
        ];

        match (self.choice("sslmode", &choices)?, roots) {
            (None | Some(SslMode::VerifyFull), Roots::System) => Ok(SslMode::VerifyFull),
            (_, Roots::System) => Err(invalid_parameter(
                "sslmode",
                "verify-full, because sslrootcert is system",
            )),
            (mode, _) => Ok(mode.unwrap_or(SslMode::Prefer)),
        }
    }

    fn login(&self, database: &str, ssl_mode: SslMode) -> Result<tokio_postgres::Config, Error> {
        // These two are only validated. A witness needs the primary, whichever value the URL names.
        self.choice(
            "target_session_attrs",
            &[("any", ()), ("read-write", ()), ("primary", ())],
        )?;
        self.choice("gssencmode", &[("disable", ()), ("prefer", ())])?;

        let mut login = tokio_postgres::Config::new();
        let user = self
            .get("user")
            .map(str::to_owned)
            .or_else(|| whoami::username().ok());
        login.user(user.ok_or_else(|| Error::new(format_args!("{FORM}, with a user")))?);

        let application = self
            .get("application_name")
            .or(self.get("fallback_application_name"));
        login
            .dbname(database)
            .application_name(application.unwrap_or("quorate"));
        if let Some(options) = self.get("options") {
            login.options(options);
        }

        let bindings = [
            ("disable", ChannelBinding::Disable),
            ("prefer", ChannelBinding::Prefer),
            ("require", ChannelBinding::Require),
        ];
        login.channel_binding(
            self.choice("channel_binding", &bindings)?
                .unwrap_or(ChannelBinding::Prefer),
        );

        if self.choice("sslnegotiation", &[("postgres", false), ("direct", true)])? == Some(true) {
            if ssl_mode < SslMode::Require {
                return Err(invalid_parameter(
                    "sslmode",
                    "require or stronger, because sslnegotiation is direct",
                ));
            }
            login.ssl_negotiation(SslNegotiation::Direct);
        }

        Ok(login)
    }

    fn keepalive(&self) -> Result<Option<TcpKeepalive>, Error> {
        let mut keepalive = TcpKeepalive::new();
        if let Some(time) = self.seconds("keepalives_idle")? {
            keepalive = keepalive.with_time(time);
        }
        if let Some(interval) = self.seconds("keepalives_interval")? {
            keepalive = keepalive.with_interval(interval);
        }
        if let Some(count) = self.number("keepalives_count")? {
            keepalive = keepalive.with_retries(count);
        }

        let is_on = self.choice("keepalives", &[("0", false), ("1", true)])?;
        if is_on == Some(false) {
            return Ok(None);
        }
        Ok(Some(keepalive))
    }
}

/// Splits `name:port` or `[address]:port`.
fn split_port(host: &str) -> (&str, &str) {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((addr, port)) => (addr, port.strip_prefix(':').unwrap_or(port)),
        None => host.split_once(':').unwrap_or((host, "")),
    }
}

fn unsupported(name: &str, may_be_password: bool) -> Error {
    let is_word = name.len() <= 40
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-');
    let is_psql_parameter = UNSUPPORTED.split(' ').any(|known| known == name);

    // Only echo a name that cannot be a piece of the password.
    if is_word && (is_psql_parameter || !may_be_password) {
        return Error::new(format_args!(
            "a URL without the parameter {name}, which quorate does not support"
        ));
    }
    Error::new(format_args!(
        "{}, and only with supported parameters",
        malformed()
    ))
}

impl Url {
    /// Parses a URL. `variable` looks up an environment variable.
    pub(super) fn parse(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self, Error> {
        let mut parameters = Parameters::split(url)?;

        // The environment only fills in what the URL leaves out.
        for &(name, default) in PARAMETERS {
            if let Some(value) = default.and_then(&variable).filter(|value| !value.is_empty()) {
                parameters.0.entry(name).or_insert(value);
            }
        }

        let is_set = |name: &&str| variable(name).is_some_and(|value| !value.is_empty());
        if let Some(name) = UNSUPPORTED_VARIABLES.into_iter().find(is_set) {
            return Err(Error::new(format_args!(
                "used without the variable {name}, which quorate does not support"
            )));
        }

        let at_home = |file| variable("HOME").map(|home| Path::new(&home).join(file));
        let file = |name, default| {
            parameters
                .get(name)
                .map(PathBuf::from)
                .or_else(|| at_home(default))
        };
        let roots = match parameters.get("sslrootcert") {
            Some("system") => Roots::System,
            Some(path) => Roots::Named(path.into()),
            None => Roots::Default(at_home(".postgresql/root.crt")),
        };

        let hosts = parameters.hosts()?;
        let database = parameters.name("dbname", None)?;
        let ssl_mode = parameters.ssl_mode(&roots)?;
        let user_timeout = parameters.number("tcp_user_timeout")?;

        Ok(Self {
            hosts,
            schema: parameters.name("schema", Some(DEFAULT_SCHEMA))?,
            row: parameters.name("row", None)?,
            login: parameters.login(&database, ssl_mode)?,
            database,
            password: parameters.get("password").map(str::to_owned),
            passfile: file("passfile", ".pgpass"),
            has_named_passfile: parameters.get("passfile").is_some(),
            ssl_mode,
            roots,
            revoked: at_home(".postgresql/root.crl"),
            ssl_cert: file("sslcert", ".postgresql/postgresql.crt"),
            ssl_key: file("sslkey", ".postgresql/postgresql.key"),
            connect_timeout: parameters.seconds("connect_timeout")?,
            keepalive: parameters.keepalive()?,
            tcp_user_timeout: user_timeout.map(|millis| Duration::from_millis(millis.into())),
        })
    }

    /// Returns the normalized URL, which is the same for every spelling of this record. It omits the user,
    /// the password and any defaults.
    pub(super) fn normal_form(&self) -> String {
        let mut hosts: Vec<_> = self
            .hosts
            .iter()
            .map(|host| (host.to_string(), host.addr))
            .collect();
        hosts.sort_unstable();
        hosts.dedup();

        let (hosts, addrs): (Vec<_>, Vec<_>) = hosts
            .into_iter()
            .map(|(host, addr)| (host, addr.map_or_else(String::new, |ip| ip.to_string())))
            .unzip();
        let database = utf8_percent_encode(&self.database, ENCODED);
        let mut url = format!("postgres://{}/{database}", hosts.join(","));

        for (name, value, default) in [
            ("schema", &self.schema, DEFAULT_SCHEMA),
            ("row", &self.row, ""),
            ("hostaddr", &addrs.join(","), &",".repeat(hosts.len() - 1)),
        ] {
            if value != default {
                let separator = if url.contains('?') { '&' } else { '?' };
                let _ = write!(url, "{separator}{name}={}", utf8_percent_encode(value, ENCODED));
            }
        }
        url
    }

    /// Returns a warning if another host could pose as the server.
    pub(super) fn warning(&self) -> Option<&'static str> {
        let is_safe = self.ssl_mode >= SslMode::VerifyCa || self.hosts.iter().all(Host::is_socket);
        if is_safe {
            return None;
        }

        Some(
            "the URL does not require verifying the server's certificate: add sslmode=verify-full, and \
             sslrootcert=PATH unless the system trusts that certificate",
        )
    }
}
