//! Decides which endpoints an image is pulled from, and with which settings.

use super::{
    file,
    tls::{SystemRoots, Tls},
    url,
};
use http::Uri;
use luthier_outbound::Proxies;
use luthier_runtime::{Auth, Error, ErrorKind, ImageReference, Result};
use regex::Regex;
use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, time::Duration};

const DOCKER_HUB: &str = "registry-1.docker.io";

/// The settings for pulls from registries: mirrors, credentials and TLS.
///
/// The default pulls each image from the registry in its name, trusts the system's CA
/// certificates and uses no proxy.
///
/// ```
/// use luthier_runtime::ProcessOptions;
/// use luthier_runtime_oci::{Options, Registries};
///
/// let registries = Registries::load_if_exists("/var/lib/example/registries.yaml")?;
/// let options = Options::new("/var/lib/example/images", ProcessOptions::new("/run/example"))
///     .with_registries(registries.with_environment());
/// assert!(options.registries.is_some());
/// # Ok::<(), luthier_runtime::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Registries {
    /// The mirrors by canonical host, or `*`.
    mirrors: BTreeMap<String, Mirror>,
    hosts: BTreeMap<String, Host>,
    default_endpoint: bool,
    pub(super) idle_timeout: Duration,
    pub(super) retry_delay: Duration,
    pub(super) proxies: Proxies,
    pub(super) system_roots: Arc<SystemRoots>,
}

// `Options` holds this type, and its auto traits are part of the API. The only shared state is the
// cache of system roots, which a panic leaves either empty or complete.
impl std::panic::UnwindSafe for Registries {}
impl std::panic::RefUnwindSafe for Registries {}

#[derive(Clone, Debug, Default)]
pub(super) struct Mirror {
    pub(super) endpoints: Vec<Address>,
    pub(super) rewrites: Vec<(Regex, String)>,
}

#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) auth: Option<Auth>,
    pub(super) tls: Option<Tls>,
}

/// The root of a registry's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// Whether to use HTTPS. `None` means HTTPS, with a fallback to HTTP on loopback.
    pub(super) tls: Option<bool>,
    pub(super) authority: String,
    /// The path prefix, usually `/v2`.
    pub(super) path: String,
}

/// A registry or mirror, and the repository to pull from there.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(super) address: Address,
    pub(super) repository: String,
    /// For a mirror, the registry in the image's name.
    pub(super) mirror_of: Option<String>,
    /// The node's credentials.
    pub(super) auth: Option<Auth>,
    /// Whether no other endpoint is tried after it.
    pub(super) is_last: bool,
}

impl Default for Registries {
    fn default() -> Self {
        Self {
            mirrors: BTreeMap::new(),
            hosts: BTreeMap::new(),
            default_endpoint: true,
            idle_timeout: Duration::from_secs(30),
            retry_delay: Duration::from_millis(500),
            proxies: Proxies::default(),
            system_roots: Arc::default(),
        }
    }
}

impl Registries {
    /// Reads a `registries.yaml` in the format of k3s, and the certificates it names.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`]: a file cannot be read, or has an unknown key or a bad value.
    pub fn load(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let parsed = (fs::read(path).map_err(|e| e.to_string()))
            .and_then(|bytes| file::parse(&bytes, path.parent().unwrap_or(path)));
        let (mirrors, hosts) = parsed.map_err(|why| {
            let subject = path.display().to_string();
            Error::new(ErrorKind::InvalidConfig(why), "read", subject)
        })?;
        Ok(Self {
            mirrors,
            hosts,
            ..Self::default()
        })
    }

    /// Like [`load`](Self::load), but returns the default if there is no such file.
    ///
    /// # Errors
    /// Those of [`load`](Self::load).
    pub fn load_if_exists(path: impl AsRef<Path>) -> Result<Self> {
        match fs::symlink_metadata(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            _ => Self::load(path),
        }
    }

    /// Sets whether a registry that has mirrors is tried itself after they have all failed. The
    /// default is `true`; `false` is k3s's `--disable-default-registry-endpoint`.
    #[must_use]
    pub fn with_default_endpoint(mut self, enabled: bool) -> Self {
        self.default_endpoint = enabled;
        self
    }

    /// Sets the time that a registry has for a connection, for a response's headers, and for each
    /// 32 KiB of its body. The default is 30 s.
    #[must_use]
    pub fn with_idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = timeout;
        self
    }

    /// Sets the delay after a request's first transient failure. It doubles with each further one.
    /// The default is 0.5 s.
    #[must_use]
    pub fn with_retry_delay(mut self, delay: Duration) -> Self {
        self.retry_delay = delay;
        self
    }

    /// Reads `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY` (also in lowercase),
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR`. Without this call the environment is not used. Loopback
    /// addresses never go through a proxy.
    #[must_use]
    pub fn with_environment(mut self) -> Self {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        self.proxies = Proxies::from_variables(variable);
        if let Some(url) = variable("ALL_PROXY").or_else(|| variable("all_proxy")) {
            self.proxies = self.proxies.with_fallback(&url);
        }
        self.system_roots = Arc::new(SystemRoots::from_environment());
        self
    }

    /// Returns the endpoints for an image in the order in which they are tried; at least one.
    pub(crate) fn endpoints(&self, image: &ImageReference) -> Vec<Endpoint> {
        let registry = canonical_host(&image.registry);
        let mirror = (self.mirrors.get(&registry)).or_else(|| self.mirrors.get("*"));
        let endpoint = |address: Address, repository: String| {
            let host = canonical_host(&address.authority);
            Endpoint {
                auth: self.hosts.get(&host).and_then(|host| host.auth.clone()),
                mirror_of: (host != registry).then(|| image.registry.clone()),
                address,
                repository,
                is_last: false,
            }
        };
        let mut endpoints = Vec::new();
        if let Some(mirror) = mirror {
            let repository = mirror.rewrite(&image.repository);
            let listed = mirror.endpoints.iter().cloned();
            endpoints.extend(listed.map(|address| endpoint(address, repository.clone())));
        }
        let default = Address::new(None, &image.registry, "");
        // As in k3s, an entry for the registry itself takes the place of the default endpoint
        let listed = endpoints.iter().any(|e| {
            e.mirror_of.is_none() && e.address.path == default.path && e.address.tls != Some(false)
        });
        if mirror.is_none() || self.default_endpoint && !listed {
            endpoints.push(endpoint(default, image.repository.clone()));
        }
        if let Some(last) = endpoints.last_mut() {
            last.is_last = true;
        }
        endpoints
    }

    /// Returns the TLS settings for the host of a URL.
    pub(super) fn tls(&self, url: &Uri) -> Tls {
        let host = canonical_host(url.authority().map_or("", |a| a.as_str()));
        let of = |name: &str| self.hosts.get(name)?.tls.clone();
        of(&host).or_else(|| of("*")).unwrap_or_default()
    }
}

impl Mirror {
    /// Applies the first rule that matches.
    fn rewrite(&self, repository: &str) -> String {
        let mut rules = self.rewrites.iter();
        match rules.find(|(pattern, _)| pattern.is_match(repository)) {
            Some((pattern, replacement)) => pattern.replace_all(repository, replacement).into(),
            None => repository.into(),
        }
    }
}

impl Address {
    /// Parses `[http[s]://]HOST[:PORT][/PATH]`.
    pub(super) fn parse(text: &str) -> std::result::Result<Self, String> {
        if text.contains('@') {
            return Err("credentials belong under configs, not into a URL".into());
        }
        let has_scheme = text.contains("://");
        let full = format!("{}{text}", if has_scheme { "" } else { "https://" });
        let url = url::parse(&full).filter(|url| url.query().is_none() && !text.contains('*'));
        let url = url.ok_or_else(|| format!("{text:?} is not [http[s]://]HOST[:PORT][/PATH]"))?;
        let tls = has_scheme.then(|| url.scheme_str() == Some("https"));
        let authority = url.authority().map_or("", |a| a.as_str());
        Ok(Self::new(tls, authority, url.path()))
    }

    fn new(tls: Option<bool>, authority: &str, path: &str) -> Self {
        let authority = if canonical_host(authority) == "docker.io" {
            DOCKER_HUB
        } else {
            authority
        };
        // As in k3s, any other path replaces /v2
        let path = match path.trim_end_matches('/') {
            "" => "/v2",
            path => path,
        };
        Self {
            tls,
            authority: authority.to_ascii_lowercase(),
            path: path.into(),
        }
    }
}

/// Returns the one spelling of a host under which its settings are kept.
pub(super) fn canonical_host(authority: &str) -> String {
    let host = authority.strip_suffix(":443").unwrap_or(authority);
    match host.to_ascii_lowercase() {
        hub if hub == "index.docker.io" || hub == DOCKER_HUB => "docker.io".into(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"
mirrors:
  docker.io:
    endpoint: ["https://a.test/", "http://b.test:5000/v2/hub/", "https://a.test/v2"]
    rewrite:
      "^library/(.*)": "official/$1"
      "(.*)": "other/$1"
  own.test:
    endpoint: ["https://own.test"]
    rewrite: {"^old/": "new/"}
  empty.test:
  "*":
    endpoint: [localhost:5000]
configs:
  a.test:443:
    auth: {username: 1234, password: 007}
  registry-1.docker.io:
    auth: {auth: dTpwOng}
  https://own.test:
    auth: {identity_token: i}
  localhost:5000:
    auth: {token: t}
    tls: {insecure_skip_verify: true}
"#;

    fn load(text: impl AsRef<[u8]>) -> Result<Registries> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        Registries::load(&file)
    }

    fn urls(registries: &Registries, image: &str) -> Vec<String> {
        let shown = |e: Endpoint| {
            let (address, ns) = (e.address, e.mirror_of.unwrap_or_default());
            let scheme = (address.tls).map_or("", |tls| if tls { "https://" } else { "http://" });
            let (authority, path) = (address.authority, address.path);
            format!("{scheme}{authority}{path}/{}?{ns}", e.repository)
        };
        let endpoints = registries.endpoints(&image.parse().unwrap());
        endpoints.into_iter().map(shown).collect()
    }

    #[test]
    fn mirrors_come_in_order_before_the_default_endpoint() {
        let registries = load(SAMPLE).unwrap();
        let hub = [
            "https://a.test/v2/official/nginx?docker.io",
            "http://b.test:5000/v2/hub/official/nginx?docker.io",
            "registry-1.docker.io/v2/library/nginx?",
        ];
        assert_eq!(urls(&registries, "nginx"), hub);
        let own = ["https://own.test/v2/new/a?"];
        assert_eq!(urls(&registries, "own.test/old/a"), own);
        let any = ["localhost:5000/v2/a?empty.test", "empty.test/v2/a?"];
        assert_eq!(urls(&registries, "empty.test/a"), any);
        let mirrors_only = registries.with_default_endpoint(false);
        assert_eq!(urls(&mirrors_only, "nginx"), hub[..2]);
        assert_eq!(urls(&mirrors_only, "empty.test/a"), any[..1]);
        let no_mirrors = Registries::default().with_default_endpoint(false);
        assert_eq!(urls(&no_mirrors, "nginx"), hub[2..]);
    }

    #[test]
    fn credentials_belong_to_the_endpoints_host() {
        let registries = load(SAMPLE).unwrap();
        let auth = |image: &str| -> Vec<_> {
            let endpoints = registries.endpoints(&image.parse().unwrap());
            endpoints.into_iter().map(|e| e.auth).collect()
        };
        let basic = |user: &str, password: &str| Some(Auth::Basic(user.into(), password.into()));
        assert_eq!(auth("x"), [basic("1234", "007"), None, basic("u", "p:x")]);
        assert_eq!(auth("own.test/x"), [Some(Auth::Identity("i".into()))]);
        assert_eq!(auth("x.test/x"), [Some(Auth::Bearer("t".into())), None]);
    }

    #[test]
    fn empty_files_and_windows_encodings_are_read() {
        for empty in ["", "# nothing\n", "---\n", "mirrors:\nconfigs: {}\n"] {
            assert_eq!(urls(&load(empty).unwrap(), "nginx").len(), 1, "{empty:?}");
        }
        let windows = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
        let utf16: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [windows.into_bytes(), utf16] {
            assert_eq!(urls(&load(bytes).unwrap(), "nginx").len(), 3);
        }
    }

    #[test]
    fn bad_settings_are_refused_with_their_cause_and_without_secrets() {
        for (text, cause) in [
            ("mirrors: {a: {endpoints: [b]}}", "endpoints"),
            ("mirrors: {a: {endpoint: [ftp://b]}}", "is not [http"),
            ("mirrors: {a: {endpoint: ['u:hunter2@b']}}", "under configs"),
            ("mirrors: {a/b: {endpoint: [b]}}", "without a path"),
            ("mirrors: {'*.a': {endpoint: [b]}}", "is not [http"),
            ("mirrors: {a: {rewrite: {a: b}}}", "listed endpoints"),
            ("mirrors: {a: {rewrite: {'(': b}}}", "rewrite: regex"),
            ("configs: {a: {}, 'a:443': {}}", "has an entry already"),
            ("configs: {a: {auth: {password: hunter2}}}", "username"),
            ("configs: {a: {auth: {password: hunter2, x: y}}}", "`x`"),
            ("configs: {a: {auth: {auth: hunter2}}}", "base64"),
            ("configs: {'*': {auth: {token: hunter2}}}", "any registry"),
            ("configs: {a: {tls: {ca_file: absent.pem}}}", "absent.pem"),
            ("configs: {a: {tls: {key_file: k}}}", "together"),
        ] {
            let refused = load(text).unwrap_err().to_string();
            assert!(refused.contains(cause), "{text}: {refused}");
            assert!(!refused.contains("hunter2"), "{refused}");
        }
    }
}
