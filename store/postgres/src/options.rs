//! The location of a store, and the way to connect to it.

use crate::{
    parameters::{Parameters, invalid},
    tls::TlsSettings,
    url::{self, Url},
};
use luthier_store::{Error, ErrorKind, Limits, Result};
use std::{fmt, str::FromStr, time::Duration};
use tokio_postgres::{
    Config,
    config::{SslNegotiation, TargetSessionAttrs},
};

const DEFAULT_SCHEMA: &str = "luthier";
const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// PostgreSQL cuts longer names short.
const MAX_NAME_BYTES: usize = 63;

/// The options of a [`PostgresStore`](crate::PostgresStore).
///
/// `Display` gives the URL without its password, and so does `Debug`.
///
/// ```
/// use luthier_store_postgres::PostgresOptions;
///
/// let options = PostgresOptions::from_url("postgres://shop:secret@a,b:6432/shop")?;
/// let options = options.with_parameter("sslmode", "verify-full")?;
/// assert_eq!(options.to_string(), "postgres://shop@a,b:6432/shop?sslmode=verify-full");
/// # Ok::<_, luthier_store::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct PostgresOptions {
    url: Url,
    pub(crate) limits: Limits,
}

impl PostgresOptions {
    /// Reads a connection URI of libpq. Environment variables and `~/.pgpass` are not read.
    ///
    /// Of several hosts, the first that accepts writes is used. One parameter is not libpq's:
    /// `schema` names the schema of the store's tables, by default `luthier`.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) if the URL is malformed, or has a parameter that is unknown
    /// or cannot be honoured. The error never contains the password.
    pub fn from_url(url: &str) -> Result<Self> {
        let options = Self {
            url: Url::parse(url.trim()).map_err(invalid)?,
            limits: Limits::default(),
        };
        options.checked()
    }

    /// Returns whether `text` has the scheme of a URL of PostgreSQL.
    pub fn is_url(text: &str) -> bool {
        url::has_scheme(text.trim())
    }

    /// Sets a parameter of the URL, such as `password` or `sslrootcert`. `value` is not escaped.
    ///
    /// # Errors
    ///
    /// As [`from_url`](Self::from_url).
    pub fn with_parameter(mut self, name: &str, value: &str) -> Result<Self> {
        self.url.set(name, value);
        self.checked()
    }

    /// Returns a parameter of the URL. Its other parts are `user`, `password`, `host`, `port` and
    /// `dbname`.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.url.parameters.get(name).map(String::as_str)
    }

    /// Returns the name or address of each host with its TCP port, without the Unix sockets.
    pub fn addresses(&self) -> Vec<(String, u16)> {
        let hosts = self.target().into_iter().flat_map(|target| target.hosts);
        let tcp = |host: Host| match host.address {
            Some(address) => Some((address.to_string(), host.port)),
            None => (!host.name.starts_with('/')).then_some((host.name, host.port)),
        };
        hosts.filter_map(tcp).collect()
    }

    /// Sets the size limits, which should be the same on all servers.
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    fn checked(self) -> Result<Self> {
        self.target()?;
        Ok(self)
    }

    pub(crate) fn target(&self) -> Result<Target> {
        let mut parameters = Parameters(self.url.parameters.clone());
        let schema = parameters.take("schema");
        if let Some(name) = &schema {
            check_schema(name)?;
        }
        let hosts = hosts(&mut parameters)?;
        let tls = TlsSettings::take_from(&mut parameters)?;

        // A store has no use for a standby, and these ask for nothing else that it does not do.
        parameters.take_one_of("target_session_attrs", &["any", "primary", "read-write"])?;
        parameters.take_one_of("load_balance_hosts", &["disable", "random"])?;
        parameters.take_one_of("gssencmode", &["disable", "prefer"])?;
        parameters.take("client_encoding");
        if let Some(count) = parameters.take("keepalives_count") {
            parameters.0.insert("keepalives_retries".into(), count);
        }
        let fallback_name = parameters.take("fallback_application_name");

        let mut config = match parameters.into_config() {
            Err(_) if self.url.may_have_split_password => {
                return Err(invalid(
                    "a parameter is unknown or invalid; write & in a password as %26",
                ));
            }
            config => config?,
        };
        if config.get_application_name().is_none() {
            config.application_name(fallback_name.as_deref().unwrap_or("luthier"));
        }
        if config.get_ssl_negotiation() == SslNegotiation::Direct && !tls.is_required() {
            return Err(invalid(
                "sslnegotiation=direct needs sslmode=require or a stronger one",
            ));
        }
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        Ok(Target {
            name: self.to_string(),
            is_schema_given: schema.is_some(),
            schema: schema.unwrap_or_else(|| DEFAULT_SCHEMA.to_owned()),
            hosts,
            connect_timeout: *config
                .get_connect_timeout()
                .unwrap_or(&DEFAULT_CONNECT_TIMEOUT),
            config,
            tls,
        })
    }
}

impl FromStr for PostgresOptions {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        Self::from_url(url)
    }
}

impl fmt::Display for PostgresOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url.without_password)
    }
}

impl fmt::Debug for PostgresOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresOptions")
            .field("url", &self.url.without_password)
            .field("limits", &self.limits)
            .finish()
    }
}

/// The checked form of [`PostgresOptions`].
#[derive(Debug)]
pub(crate) struct Target {
    /// The URL without its password.
    pub(crate) name: String,
    pub(crate) schema: String,
    pub(crate) is_schema_given: bool,
    pub(crate) hosts: Vec<Host>,
    pub(crate) connect_timeout: Duration,
    /// The settings that are the same for all hosts.
    pub(crate) config: Config,
    pub(crate) tls: TlsSettings,
}

impl Target {
    pub(crate) fn error(
        &self,
        kind: ErrorKind,
        op: &'static str,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        Error::new(kind, op)
            .with_subject(&self.name)
            .with_source(cause)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// A name, an address, or the directory of a Unix socket.
    pub(crate) name: String,
    /// The address to use in place of looking the name up.
    pub(crate) address: Option<std::net::IpAddr>,
    pub(crate) port: u16,
}

fn hosts(parameters: &mut Parameters) -> Result<Vec<Host>> {
    let names = parameters.take_list("host");
    let addresses = parameters.take_list("hostaddr");
    let ports = parameters.take_list("port");
    let count = names.len().max(addresses.len()).max(1);
    if ![0, count].contains(&names.len())
        || ![0, count].contains(&addresses.len())
        || ![0, 1, count].contains(&ports.len())
    {
        return Err(invalid("host, hostaddr and port differ in their lengths"));
    }

    let mut hosts = Vec::new();
    for index in 0..count {
        let given = |item: &&String| !item.is_empty();
        let address = addresses.get(index).filter(given);
        let name = names.get(index).filter(given).or(address);
        let port = ports.get(index).or(ports.first()).filter(given);
        hosts.push(Host {
            name: name.map_or("localhost", String::as_str).to_owned(),
            address: (address.map(|text| text.parse()).transpose())
                .map_err(|_| invalid("hostaddr must be an IP address"))?,
            port: (port.map_or(Ok(DEFAULT_PORT), |text| text.parse()))
                .map_err(|_| invalid("a port must be a number up to 65535"))?,
        });
    }
    Ok(hosts)
}

/// Admits only names that mean the same in SQL with and without quotes.
fn check_schema(name: &str) -> Result<()> {
    let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
    if name.len() > MAX_NAME_BYTES || !name.bytes().all(is_plain) {
        return Err(invalid(format!(
            "schema must be at most {MAX_NAME_BYTES} lower-case letters, digits and underscores"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
