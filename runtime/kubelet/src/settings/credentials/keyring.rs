//! Credentials by the images that they match (Kubernetes: pkg/credentialprovider/keyring.go).

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use k8s_openapi::api::core::v1::Secret;
use luthier_runtime::{Auth, ImageReference};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Credentials by `HOST[:PORT][/PATH]`, where the host's labels may have wildcards.
#[derive(Debug)]
pub(crate) struct Keyring<T = Auth>(BTreeMap<String, Vec<T>>);

impl<T> Default for Keyring<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl Keyring {
    /// Adds a secret's entries.
    ///
    /// # Errors
    /// The reason that the secret, or one of its entries, is unusable. The other entries are added.
    pub(crate) fn add(&mut self, secret: &Secret) -> Result<(), String> {
        let (key, nested) = match secret.type_.as_deref().unwrap_or("Opaque") {
            "kubernetes.io/dockerconfigjson" => (".dockerconfigjson", true),
            "kubernetes.io/dockercfg" => (".dockercfg", false),
            other => {
                return Err(format!(
                    "its type is {other}, not kubernetes.io/dockerconfigjson"
                ));
            }
        };
        let data = secret.data.as_ref().and_then(|data| data.get(key));
        let config = data.and_then(|data| serde_json::from_slice::<Map<_, _>>(&data.0).ok());
        let entries = config.as_ref().and_then(|config| {
            if nested {
                field(config, "auths")?.as_object()
            } else {
                Some(config)
            }
        });
        self.add_entries(entries.ok_or_else(|| format!("{key} lists no registries"))?)
    }

    /// Adds the `auths` of a Docker configuration, and fails like [`add`](Self::add).
    pub(super) fn add_entries(&mut self, entries: &Map<String, Value>) -> Result<(), String> {
        let mut result = Ok(());
        for (location, entry) in entries {
            match entry.as_object().map_or(Ok(None), auth) {
                Ok(None) => {}
                Ok(Some(auth)) => self.extend([(location.clone(), auth)]),
                Err(why) => result = Err(format!("{location}: {why}")),
            }
        }
        result
    }
}

impl<T: Clone + PartialEq> Keyring<T> {
    /// Adds credentials, each with its location.
    pub(super) fn extend(&mut self, entries: impl IntoIterator<Item = (String, T)>) {
        for (location, entry) in entries {
            self.0.entry(normalized(&location)).or_default().push(entry);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the credentials for an image, the most specific first.
    pub(crate) fn lookup(&self, image: &ImageReference) -> Vec<T> {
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
    use base64::prelude::BASE64_STANDARD;
    use serde_json::{from_value, json};

    fn secret(kind: &str, config: Value) -> Secret {
        let data = json!({format!(".{kind}"): BASE64_STANDARD.encode(config.to_string())});
        from_value(json!({"type": format!("kubernetes.io/{kind}"), "data": data})).unwrap()
    }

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
        keyring.add(&secret("dockerconfigjson", config)).unwrap();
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

    #[test]
    fn both_secret_types_are_read_and_tried_in_order() {
        let mut keyring = Keyring::default();
        for secret in [
            secret("dockercfg", json!({"r.test": {"auth": "dTpwOng"}})),
            secret("dockercfg", json!({"r.test": {"auth": "dTpw\nOng="}})),
            secret(
                "dockerconfigjson",
                json!({"Auths": {"r.test": {"Username": "a", "Password": "b"}, "empty": {}}}),
            ),
        ] {
            keyring.add(&secret).unwrap();
        }
        let basic = |user: &str, password: &str| Auth::Basic(user.into(), password.into());
        let found = keyring.lookup(&"r.test/app".parse().unwrap());
        assert_eq!(found, [basic("u", "p:x"), basic("a", "b")]);
    }

    #[test]
    fn unusable_secrets_are_reported() {
        let bad_auth = secret("dockercfg", json!({"r.test": {"auth": "!"}}));
        for (secret, cause) in [
            (Secret::default(), "type is Opaque"),
            (secret("dockerconfigjson", json!({})), "no registries"),
            (bad_auth, "r.test: auth must be"),
        ] {
            let why = Keyring::<Auth>::default().add(&secret).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
