//! The choice of a proxy, as by Go's `golang.org/x/net/http/httpproxy`.

use crate::{
    Error, Proxy,
    proxy::{bare_host, port},
};
use http::Uri;
use ipnet::IpNet;
use std::{net::IpAddr, sync::Arc};

/// The proxies for HTTP and HTTPS, and the hosts that are reached without them. The default has no
/// proxy.
///
/// `localhost` and loopback addresses never use a proxy. `NO_PROXY` lists others, with commas:
///
/// | entry | matches |
/// |---|---|
/// | `corp.test` | that name and its subdomains |
/// | `.corp.test`, `*.corp.test` | only its subdomains |
/// | `10.0.0.1`, `10.0.0.0/8` | URLs with such an address; names are not resolved |
/// | `corp.test:8443`, `[fd00::1]:8443` | only that port |
/// | `*` | everything |
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    /// An invalid URL fails the requests that need it, so that none goes round its proxy.
    http: Option<Result<Proxy, Error>>,
    https: Option<Result<Proxy, Error>>,
    exemptions: Arc<[Exemption]>,
}

impl Proxies {
    /// Reads `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` with `variable`. Each is also looked up in
    /// lower case. A program passes `|name| std::env::var(name).ok()`.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let get = |name: &str| {
            let mut values = [name, &name.to_ascii_lowercase()]
                .map(&variable)
                .into_iter()
                .flatten();
            values.find(|value| !value.is_empty())
        };
        let proxy = |name: &'static str| get(name).map(|text| Proxy::parse(&text, name));
        let list = get("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            exemptions: list.split(',').filter_map(Exemption::parse).collect(),
        }
    }

    /// Uses `url`, the value of `ALL_PROXY`, for each scheme that has no proxy.
    #[must_use]
    pub fn with_fallback(mut self, url: &str) -> Self {
        let proxy = Proxy::parse(url, "ALL_PROXY");
        self.http.get_or_insert(proxy.clone());
        self.https.get_or_insert(proxy);
        self
    }

    /// Returns the proxy for `url`, if it needs one.
    ///
    /// # Errors
    /// [`Error::InvalidProxy`] if that proxy's URL is invalid.
    pub fn select(&self, url: &Uri) -> Result<Option<Proxy>, Error> {
        let proxy = match url.scheme_str() {
            Some("https") => &self.https,
            _ => &self.http,
        };
        let needed = proxy.as_ref().filter(|_| !self.is_exempt(url));
        needed.cloned().transpose()
    }

    fn is_exempt(&self, url: &Uri) -> bool {
        let host = bare_host(url);
        let address = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        if host == "localhost" || address.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }
        self.exemptions.iter().any(|exemption| {
            let has_host = match (&exemption.hosts, address) {
                (Hosts::All, _) => true,
                (Hosts::Range(range), Some(address)) => range.contains(&address),
                (Hosts::Domain(suffix), None) => host == suffix[1..] || host.ends_with(suffix),
                (Hosts::Subdomains(suffix), None) => host.ends_with(suffix),
                _ => false,
            };
            has_host && exemption.port.is_none_or(|only| only == port(url))
        })
    }
}

/// An entry of `NO_PROXY`.
#[derive(Debug)]
struct Exemption {
    hosts: Hosts,
    port: Option<u16>,
}

#[derive(Debug)]
enum Hosts {
    All,
    Range(IpNet),
    /// Both have the name with a leading dot.
    Domain(String),
    Subdomains(String),
}

impl Exemption {
    /// Returns `None` for an entry that can match nothing.
    fn parse(entry: &str) -> Option<Self> {
        let entry = entry.trim();
        let range = |text: &str| {
            let address = text.parse::<IpAddr>().map(|ip| ip.to_canonical().into());
            address.or_else(|_| text.parse::<IpNet>()).ok()
        };
        let (host, port) = match entry.rsplit_once(':') {
            Some((host, port)) if range(entry).is_none() => {
                (host.trim_matches(['[', ']']), Some(port.parse().ok()?))
            }
            _ => (entry, None),
        };
        let hosts = match (
            range(host),
            host.strip_prefix("*.").or(host.strip_prefix('.')),
        ) {
            _ if host.is_empty() => return None,
            _ if entry == "*" => Hosts::All,
            (Some(range), _) => Hosts::Range(range),
            (None, Some(parent)) => Hosts::Subdomains(format!(".{parent}")),
            (None, None) => Hosts::Domain(format!(".{host}")),
        };
        Some(Self { hosts, port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(variables: &[(&str, &str)], url: &str) -> Result<Option<String>, Error> {
        let proxies = Proxies::from_variables(|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        });
        let selected = proxies.select(&url.parse().unwrap())?;
        Ok(selected.map(|proxy| proxy.to_string()))
    }

    #[test]
    fn no_proxy_exempts_what_it_does_in_go() {
        for (list, host, is_exempt) in [
            ("", "a.test", false),
            ("", "localhost:8443", true),
            ("", "127.0.0.2", true),
            ("", "[::1]", true),
            ("*", "10.0.0.1", true),
            ("b.test, A.test", "a.TEST", true),
            ("a.test", "x.a.test", true),
            ("a.test", "xa.test", false),
            (".a.test", "a.test", false),
            ("*.a.test", "x.y.a.test", true),
            ("a.test:443", "a.test", true),
            ("a.test:443", "a.test:8443", false),
            ("10.0.0.0/8", "10.1.2.3:8443", true),
            ("10.0.0.0/8", "192.0.2.1", false),
            (".1", "192.0.2.1", false),
            ("192.0.2.1:80", "192.0.2.1", false),
            ("fd00::1", "[fd00:0::1]", true),
            ("[fd00::1]:443", "[fd00::1]", true),
            ("fd00::/8", "[fd00::2]", true),
            (",:443,", "a.test", false),
        ] {
            let variables = [("HTTPS_PROXY", "p.test"), ("no_proxy", list)];
            let selected = select(&variables, &format!("https://{host}/")).unwrap();
            assert_eq!(selected.is_none(), is_exempt, "{list} {host}");
        }
    }

    #[test]
    fn each_scheme_has_its_variable_and_an_invalid_one_fails_its_requests() {
        let variables = [
            ("HTTP_PROXY", ""),
            ("http_proxy", "p.test:1"),
            ("HTTPS_PROXY", "ftp://ann:secret@p.test"),
            ("https_proxy", "p.test:2"),
        ];
        let plain = select(&variables, "http://a.test/").unwrap();
        assert_eq!(plain.as_deref(), Some("http://p.test:1"));
        let invalid = Err(Error::InvalidProxy("HTTPS_PROXY"));
        assert_eq!(select(&variables, "https://a.test/"), invalid);
        assert_eq!(select(&variables, "https://localhost/"), Ok(None));
        assert_eq!(select(&variables[..2], "https://a.test/"), Ok(None));
    }
}
