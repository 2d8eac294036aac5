//! Credentials by the images that they match (Kubernetes: pkg/credentialprovider/keyring.go).

use crate::error::{Error, ErrorKind};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use luthier_runtime::{Auth, ImageReference};
use serde_json::{Map, Value};
use std::{collections::BTreeMap, fmt};

/// Credentials by `HOST[:PORT][/PATH]`, where the host's labels may have wildcards.
///
/// ```
/// let mut keyring = luthier_containers::credentials::Keyring::default();
/// keyring.add_docker_config(br#"{"auths": {"*.example/team": {"auth": "dTpw"}}}"#)?;
/// assert_eq!(keyring.lookup(&"eu.example/team/app".parse()?).len(), 1);
/// assert!(keyring.lookup(&"eu.example/other/app".parse()?).is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Default)]
pub struct Keyring(ByLocation<Auth>);

pub(super) struct ByLocation<T>(BTreeMap<String, Vec<T>>);

impl<T> Default for ByLocation<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.0.0.keys()).finish()
    }
}

impl Keyring {
    /// Adds the `auths` in the content of Docker's `config.json`.
    ///
    /// # Errors
    /// [`ErrorKind::NoRegistries`], or [`ErrorKind::Login`] after the other entries were added.
    pub fn add_docker_config(&mut self, json: &[u8]) -> Result<(), Error> {
        // The decoder's error may quote a secret
        let config = serde_json::from_slice(json).map_err(|_| no_registries())?;
        let auths = field(&config, "auths").and_then(Value::as_object);
        self.add_entries(auths.ok_or_else(no_registries)?)
    }

    /// Adds the content of a `.dockercfg`, the predecessor of `config.json`.
    ///
    /// # Errors
    /// Those of [`add_docker_config`](Self::add_docker_config).
    pub fn add_dockercfg(&mut self, json: &[u8]) -> Result<(), Error> {
        self.add_entries(&serde_json::from_slice(json).map_err(|_| no_registries())?)
    }

    /// Returns the credentials for an image, the most specific first.
    pub fn lookup(&self, image: &ImageReference) -> Vec<Auth> {
        self.0.lookup(image)
    }

    pub(super) fn insert(&mut self, location: &str, auth: Auth) {
        self.0.extend([(location.to_owned(), auth)]);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.0.is_empty()
    }

    /// Adds the `auths` of a Docker configuration, and returns the fault of the last bad one.
    pub(super) fn add_entries(&mut self, entries: &Map<String, Value>) -> Result<(), Error> {
        let mut result = Ok(());
        for (location, entry) in entries {
            match entry.as_object().map_or(Ok(None), auth) {
                Ok(None) => {}
                Ok(Some(auth)) => self.insert(location, auth),
                Err(why) => result = Err(Error::new(ErrorKind::Login, location, why)),
            }
        }
        result
    }
}

impl<T: Clone + PartialEq> ByLocation<T> {
    /// Adds credentials, each with its location.
    pub(super) fn extend(&mut self, entries: impl IntoIterator<Item = (String, T)>) {
        for (location, entry) in entries {
            self.0.entry(normalized(&location)).or_default().push(entry);
        }
    }

    /// Returns the credentials for an image, the most specific first.
    pub(super) fn lookup(&self, image: &ImageReference) -> Vec<T> {
        let matching = self.0.iter().rev().filter(|(key, _)| matches(key, image));
        let mut found: Vec<_> = matching.flat_map(|(_, auths)| auths).collect();
        if found.is_empty() && image.registry == "docker.io" {
            found.extend(self.0.get("index.docker.io").into_iter().flatten());
        }
        let mut distinct = Vec::new();
        for auth in found {
            if !distinct.contains(auth) {
                distinct.push(auth.clone());
            }
        }
        distinct
    }
}

fn no_registries() -> Error {
    let why = "expected a JSON object that lists registries";
    Error::new(ErrorKind::NoRegistries, "the Docker configuration", why)
}

/// Finds a field case-insensitively, as Go's JSON decoder does.
pub(super) fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let found = object.iter().find(|(k, _)| k.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value)
}

fn auth(entry: &Map<String, Value>) -> Result<Option<Auth>, &'static str> {
    let text = |name: &str| field(entry, name)?.as_str().filter(|text| !text.is_empty());
    if let Some(token) = text("registrytoken") {
        return Ok(Some(Auth::Bearer(token.into())));
    }
    if let Some(token) = text("identitytoken") {
        return Ok(Some(Auth::Identity(token.into())));
    }
    let Some(encoded) = text("auth") else {
        let password = text("password").unwrap_or_default();
        return Ok(text("username").map(|user| Auth::Basic(user.into(), password.into())));
    };
    let encoded: String = encoded.split_whitespace().collect();
    let decoded = BASE64_STANDARD_NO_PAD.decode(encoded.trim_end_matches('='));
    let decoded = decoded.ok().and_then(|bytes| String::from_utf8(bytes).ok());
    match decoded.as_ref().and_then(|text| text.split_once(':')) {
        Some((user, password)) => Ok(Some(Auth::Basic(user.into(), password.into()))),
        None => Err("auth must be the base64 of USERNAME:PASSWORD"),
    }
}

/// Strips the scheme and the API version from a location.
pub(super) fn normalized(location: &str) -> String {
    let without = |scheme| location.strip_prefix(scheme);
    let location = without("https://")
        .or(without("http://"))
        .unwrap_or(location);
    let (host, path) = location.split_once('/').unwrap_or((location, ""));
    let without = |version| path.strip_prefix(version);
    match without("v1/").or(without("v2/")).unwrap_or(path) {
        "" => host.into(),
        path => format!("{host}/{path}"),
    }
}

pub(super) fn matches(key: &str, image: &ImageReference) -> bool {
    fn labels_and_port(host: &str) -> (Vec<&str>, Option<&str>) {
        match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((name, port)) => (name.split('.').collect(), Some(port)),
            None => (host.split('.').collect(), None),
        }
    }
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let (patterns, port) = labels_and_port(host);
    let (labels, wanted_port) = labels_and_port(&image.registry);
    (port, patterns.len()) == (wanted_port, labels.len())
        && image.repository.starts_with(path)
        && patterns.iter().zip(labels).all(|(p, l)| glob(p, l))
}

/// Matches a label against a pattern in which `*` is any text. Go's URL parser lets no other
/// wildcard into a host.
fn glob(pattern: &str, label: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == label;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = (label.strip_prefix(prefix)).and_then(|rest| rest.strip_suffix(suffix));
    let mut parts = middle.split('*');
    let rest =
        inner.and_then(|inner| parts.try_fold(inner, |rest, part| Some(rest.split_once(part)?.1)));
    rest.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn keys_match_by_host_labels_port_and_path_prefix() {
        let keys = [
            "https://index.docker.io/v1/",
            "docker.io/team",
            "r.test",
            "http://r.test/v2/team/",
            "r.test:5000",
            "*.r.test",
            "a*-*z.*.test",
            "[::1]:5000",
        ];
        let entries = keys.map(|key| (key.to_owned(), json!({"username": key})));
        let config = json!({"auths": Map::from_iter(entries)});
        let mut keyring = Keyring::default();
        keyring
            .add_docker_config(config.to_string().as_bytes())
            .unwrap();
        for (image, wanted) in [
            ("nginx:1", &[0][..]),
            ("index.docker.io/other/app", &[0]),
            ("team/app", &[1]),
            ("r.test/team/app", &[3, 2]),
            ("r.test/teams/app", &[2]),
            ("r.test:5000/app", &[4]),
            ("r.test:5001/app", &[]),
            ("ab-yz.r.test/app", &[6, 5]),
            ("abyz.r.test/app", &[5]),
            ("a.b.r.test/app", &[]),
            ("r.test.evil/app", &[]),
            ("[::1]:5000/app", &[7]),
        ] {
            let auth = |i: &usize| Auth::Basic(keys[*i].into(), String::new());
            let wanted: Vec<_> = wanted.iter().map(auth).collect();
            assert_eq!(keyring.lookup(&image.parse().unwrap()), wanted, "{image}");
        }
    }
}
