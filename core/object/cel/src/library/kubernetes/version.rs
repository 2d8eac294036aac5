//! Semantic versions.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/semverlib.go`.

use super::{Overloads, convert, converts, entry, get};
use crate::value::Value;

/// A version without its build metadata, which comparisons ignore.
#[derive(Debug, PartialEq)]
pub(crate) struct Version(pub(super) semver::Version);

opaque!(Version, "kubernetes.Semver");

type Parse = fn(&str) -> Result<Version, String>;

pub(super) const FUNCTIONS: &[Overloads] = &[
    entry(
        "semver",
        "string -> kubernetes.Semver; string, bool -> kubernetes.Semver",
        |args, meter| parser(args).map_or(Ok(None), |parse| convert(&args[..1], meter, parse)),
    ),
    entry(
        "isSemver",
        "string -> bool; string, bool -> bool",
        |args, meter| parser(args).map_or(Ok(None), |parse| converts(&args[..1], meter, parse)),
    ),
    entry("major", ".kubernetes.Semver -> int", |args, _| {
        get(args, |Version(version)| Value::Int(version.major as i64))
    }),
    entry("minor", ".kubernetes.Semver -> int", |args, _| {
        get(args, |Version(version)| Value::Int(version.minor as i64))
    }),
    entry("patch", ".kubernetes.Semver -> int", |args, _| {
        get(args, |Version(version)| Value::Int(version.patch as i64))
    }),
];

fn parser(args: &[Value<'_>]) -> Option<Parse> {
    match args {
        [_] | [_, Value::Bool(false)] => Some(parse),
        [_, Value::Bool(true)] => Some(parse_loose),
        _ => None,
    }
}

pub(crate) fn parse(text: &str) -> Result<Version, String> {
    let mut version = semver::Version::parse(text)
        .map_err(|why| format!("{text:?} is not a semantic version: {why}"))?;
    version.build = semver::BuildMetadata::EMPTY;
    Ok(Version(version))
}

/// Parses a version such as `v1.02` as `1.2.0`.
fn parse_loose(text: &str) -> Result<Version, String> {
    let parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let parts = parts.chain(["0", "0"]).take(3).map(|mut part| {
        while let [b'0', b'0'..=b'9', ..] = part.as_bytes() {
            part = &part[1..];
        }
        part
    });
    parse(&Vec::from_iter(parts).join("."))
}
