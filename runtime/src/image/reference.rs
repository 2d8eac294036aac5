//! Image references, by the grammar of the distribution project (`reference/regexp.go`).

use crate::{Error, ErrorKind, ImageFailure};
use std::{fmt, net::Ipv6Addr, str::FromStr};

const MAX_PATH_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// A normalized image reference: `nginx` is `docker.io/library/nginx:latest`.
///
/// ```
/// let image: luthier_runtime::ImageReference = "nginx".parse()?;
/// assert_eq!(image.name(), "docker.io/library/nginx");
/// assert_eq!(image.tag.as_deref(), Some("latest"));
/// # Ok::<(), luthier_runtime::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImageReference {
    /// The registry's host, with its port if the reference has one.
    pub registry: String,
    /// The repository's path in the registry, such as `library/nginx`.
    pub repository: String,
    /// The tag; `latest` if the reference has neither tag nor digest.
    pub tag: Option<String>,
    /// The digest of a manifest or index. It takes precedence over the tag.
    pub digest: Option<String>,
}

impl ImageReference {
    /// The prefix of an image name that stands for a program of the node, as in `host:/bin/sh`.
    #[doc(hidden)]
    pub const HOST_PROGRAM_PREFIX: &str = "host:";

    /// Returns whether an image name stands for a program of the node.
    #[doc(hidden)]
    pub fn is_host_program(text: &str) -> bool {
        text.starts_with(Self::HOST_PROGRAM_PREFIX)
    }

    /// Returns registry and repository, without tag and digest.
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        let (registry, path) = match name.split_once('/') {
            Some(("index.docker.io", path)) => ("docker.io", path),
            Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => {
                (first, path)
            }
            _ => ("docker.io", name),
        };
        if !is_registry(registry) {
            return Err("the registry must be a host name or address, with an optional port");
        }
        if path.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err("the repository name must be lowercase");
        }
        if path.len() > MAX_PATH_BYTES || !path.split('/').all(is_path_component) {
            return Err("expected [REGISTRY/]REPOSITORY[:TAG][@DIGEST]");
        }
        if !tag.is_none_or(is_tag) {
            return Err("a tag has up to 128 letters, digits and _.- and no leading . or -");
        }
        if !digest.is_none_or(Self::is_digest) {
            return Err("a digest is sha256: and 64 lowercase hex digits (or sha384, sha512)");
        }
        let official = registry == "docker.io" && !path.contains('/');
        Ok(Self {
            registry: registry.into(),
            repository: format!("{}{path}", if official { "library/" } else { "" }),
            tag: tag.or(digest.is_none().then_some("latest")).map(Into::into),
            digest: digest.map(Into::into),
        })
    }

    /// Checks that `text` is a SHA-256, SHA-384 or SHA-512 digest, such as `sha256:9f86...`.
    pub fn is_digest(text: &str) -> bool {
        let (algorithm, sum) = text.split_once(':').unwrap_or_default();
        matches!(
            (algorithm, sum.len()),
            ("sha256", 64) | ("sha384", 96) | ("sha512", 128)
        ) && sum.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    }
}

impl FromStr for ImageReference {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text).map_err(|why| {
            let why = format!("invalid reference format: {why}");
            let kind = ErrorKind::Image(ImageFailure::InvalidName, why);
            Error::new(kind, "parse", text)
        })
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        match &self.digest {
            Some(digest) => write!(f, "@{digest}"),
            None => Ok(()),
        }
    }
}

fn is_registry(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => {
            if port.parse::<u16>().is_err() {
                return false;
            }
            host
        }
        _ => text,
    };
    if let Some(address) = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    host.split('.').all(|label| {
        starts_and_ends_alphanumeric(label)
            && (label.bytes()).all(|b| b.is_ascii_alphanumeric() || b == b'-')
    })
}

fn is_path_component(text: &str) -> bool {
    let mut separators = text.split(|c: char| c.is_ascii_alphanumeric());
    starts_and_ends_alphanumeric(text)
        && separators.all(|s| matches!(s, "." | "_" | "__") || s.bytes().all(|b| b == b'-'))
}

fn starts_and_ends_alphanumeric(text: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(alphanumeric) && text.ends_with(alphanumeric)
}

fn is_tag(text: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && (text.bytes()).all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_normalized() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (given, full) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("a/b__c.d--e:V_1", "docker.io/a/b__c.d--e:V_1"),
            ("localhost/a", "localhost/a:latest"),
            ("localhost:5000", "docker.io/library/localhost:5000"),
            ("Reg.example:5000/a/b", "Reg.example:5000/a/b:latest"),
            ("[::1]:5000/a:1", "[::1]:5000/a:1"),
            ("[::1]/a", "[::1]/a:latest"),
            ("r.io/a@D", "r.io/a@D"),
            ("r.io/a:1@D", "r.io/a:1@D"),
        ] {
            let parsed: ImageReference = given.replace('D', &digest).parse().unwrap();
            assert_eq!(parsed.to_string(), full.replace('D', &digest));
        }
    }

    #[test]
    fn malformed_references_are_invalid_names() {
        for bad in [
            "",
            "Nginx",
            "a:",
            "a:-1",
            "a//b",
            "a/../b",
            "a..b",
            "a b",
            "https://r.io/a",
            "r.io:99999/a",
            "r.io:/a",
            "-r.io/a",
            "a@sha256:abc",
            "a?b",
        ] {
            let kind = bad.parse::<ImageReference>().unwrap_err().kind;
            let invalid = matches!(kind, ErrorKind::Image(ImageFailure::InvalidName, _));
            assert!(invalid, "{bad}");
        }
    }
}
