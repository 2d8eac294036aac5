//! Bootstrap tokens, with which nodes join: `ID.SECRET`, kept in Secrets of type
//! `bootstrap.kubernetes.io/token`.
//!
//! Source: `plugin/pkg/auth/authenticator/token/bootstrap/bootstrap.go`.

use crate::{request::Identity, storage::View};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::WallTime;
use luthier_pki::JoinToken;

/// Authenticates a bootstrap token. Returns `None` if `token` does not have that format, and the
/// reason if it is invalid.
pub(super) fn identify(
    view: &View,
    now: WallTime,
    token: &str,
) -> Option<Result<Identity, String>> {
    let (id, secret) = JoinToken::split_bearer(token)?;
    Some(check(view, now, id, secret))
}

fn check(view: &View, now: WallTime, id: &str, secret: &str) -> Result<Identity, String> {
    let name = format!("bootstrap-token-{id}");
    let unknown = || format!("no bootstrap token {id}");
    let object = view.get("", "secrets", "kube-system", &name);
    let tree = object.ok_or_else(unknown)?.tree();
    let root = tree.root();
    if tree.field_str(root, "type").as_deref() != Some("bootstrap.kubernetes.io/token")
        || tree.path(&["metadata", "deletionTimestamp"]).is_some()
    {
        return Err(unknown());
    }
    let data = |key: &str| {
        let text = tree.str(tree.path(&["data", key])?)?;
        Some(String::from_utf8_lossy(&STANDARD.decode(&*text).ok()?).into_owned())
    };
    let same = |key: &str, value: &str| {
        super::sha256(&data(key).unwrap_or_default()) == super::sha256(value)
    };
    if !same("token-secret", secret) || !same("token-id", id) {
        return Err(unknown());
    }
    if let Some(end) = data("expiration").filter(|end| !end.is_empty()) {
        let malformed = |_| format!("the expiration of bootstrap token {id} is not RFC 3339");
        let end = end.parse::<jiff::Timestamp>().map_err(malformed)?;
        if end.as_nanosecond() <= i128::from(now.0) {
            return Err(format!("bootstrap token {id} has expired"));
        }
    }
    if data("usage-bootstrap-authentication").as_deref() != Some("true") {
        return Err(format!("bootstrap token {id} is not for authentication"));
    }
    let mut who = Identity::new(format!("system:bootstrap:{id}"));
    let more = data("auth-extra-groups").unwrap_or_default();
    let more = more.split(',').map(str::trim).filter(|g| !g.is_empty());
    let mut groups = vec!["system:bootstrappers".to_owned()];
    for group in more {
        if !group.starts_with("system:bootstrappers:") {
            return Err(format!("bootstrap token {id} names the group {group}"));
        }
        groups.push(group.to_owned());
    }
    groups.sort();
    groups.dedup();
    who.groups.splice(0..0, groups);
    Ok(who)
}
