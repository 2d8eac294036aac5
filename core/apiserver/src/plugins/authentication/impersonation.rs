//! User impersonation, both constrained (KEP-5284) and legacy.
//!
//! The constrained modes are tried first. They need a permission for the action under that mode
//! (`impersonate-on:user-info:list` on configmaps) and a permission for the identity
//! (`impersonate:user-info` on users). The legacy mode follows: it needs the verb `impersonate` on
//! each part of the identity, whatever the action. A failure reports the denial of the mode that
//! last succeeded for the user, or else the first denial.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/impersonation`.

use super::Authenticator;
use crate::{
    extend::Context,
    request::{Identity, Info},
};
use http::HeaderMap;
use luthier_object::status::{Result, Status, go_quote};

const AUTHENTICATION: &str = "authentication.k8s.io";
const NODE: &str = "authentication.kubernetes.io/node-name";

/// Returns the identity after impersonation, or `None` if the request has no impersonation headers.
pub(crate) async fn impersonate(
    cx: &Context,
    authenticator: &Authenticator,
    who: &Identity,
    what: &Info,
    headers: &HeaderMap,
) -> Result<Option<Identity>> {
    let Some(wanted) = wanted(headers)? else {
        return Ok(None);
    };
    let last_modes = &authenticator.impersonation_modes;
    let last = last_modes.get(who.name.as_bytes()).map(|mode| *mode);
    let mut denial = None;
    let constrained = Vec::from_iter(modes(who, &wanted).into_iter().map(Some));
    for mode in constrained.into_iter().chain([None]) {
        match Box::pin(Check { cx, who, mode }.run(what, &wanted)).await {
            Ok(identity) => {
                if last != Some(mode) {
                    last_modes.insert(who.name.as_bytes(), mode, 0);
                }
                return Ok(Some(identity));
            }
            Err(refused) if denial.is_none() || last == Some(mode) => denial = Some(refused),
            Err(_) => {}
        }
    }
    Err(denial.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
}

fn wanted(headers: &HeaderMap) -> Result<Option<Identity>> {
    if !headers
        .keys()
        .any(|name| name.as_str().starts_with("impersonate-"))
    {
        return Ok(None);
    }
    let mut wanted = Identity::default();
    let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let one = |name: &str| headers.get(name).map(text).unwrap_or_default();
    wanted.name = one("impersonate-user");
    wanted.uid = one("impersonate-uid");
    wanted.groups = headers
        .get_all("impersonate-group")
        .iter()
        .map(text)
        .collect();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix("impersonate-extra-") {
            let key = crate::request::decode(key);
            wanted.extra.entry(key).or_default().push(text(value));
        }
    }
    if !wanted.name.is_empty() {
        return Ok(Some(wanted));
    }
    if wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty() {
        return Ok(None);
    }
    Err(Status::bad_request(format!(
        "requested {} without impersonating a user name",
        go_value(&wanted)
    )))
}

/// Formats an identity like Go's `%#v`.
fn go_value(who: &Identity) -> String {
    let list = |values: &[String]| {
        let all: Vec<String> = values.iter().map(|v| go_quote(v)).collect();
        all.join(", ")
    };
    let groups = match &who.groups[..] {
        [] => "[]string(nil)".to_owned(),
        groups => format!("[]string{{{}}}", list(groups)),
    };
    let extra: Vec<String> = who
        .extra
        .iter()
        .map(|(key, values)| format!("{}:[]string{{{}}}", go_quote(key), list(values)))
        .collect();
    let extra = if extra.is_empty() {
        "map[string][]string(nil)".to_owned()
    } else {
        format!("map[string][]string{{{}}}", extra.join(", "))
    };
    let (name, uid) = (go_quote(&who.name), go_quote(&who.uid));
    format!("&user.DefaultInfo{{Name:{name}, UID:{uid}, Groups:{groups}, Extra:{extra}}}")
}

/// Returns the node name in a `system:node:` user name.
fn node(name: &str) -> Option<&str> {
    let node = name.strip_prefix("system:node:")?;
    crate::validation::name::is_subdomain(node).then_some(node)
}

/// Returns the namespace and name in a service account's user name.
fn account(name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = name
        .strip_prefix("system:serviceaccount:")?
        .split_once(':')?;
    let good =
        crate::validation::name::is_label(namespace) && crate::validation::name::is_subdomain(name);
    good.then_some((namespace, name))
}

/// Returns whether a constrained mode may set this entry of [`Identity::extra`].
pub(super) fn is_valid_extra(key: &str, values: &[String]) -> bool {
    let in_path =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"/-._~%!$&'()*+,;=:".contains(&b);
    let (domain, path) = key.split_once('/').unwrap_or_default();
    crate::validation::name::is_subdomain(domain)
        && !path.is_empty()
        && path.bytes().all(in_path)
        && values.iter().all(|value| !value.is_empty())
}

/// Returns the constrained modes that apply when `who` impersonates `wanted`.
fn modes(who: &Identity, wanted: &Identity) -> Vec<&'static str> {
    let name_alone = wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
    if let Some(node) = node(&wanted.name) {
        let own = account(&who.name).is_some()
            && who.extra.get(NODE).is_some_and(|n| *n == [node.to_owned()]);
        return match (name_alone, own) {
            (true, true) => vec!["associated-node", "arbitrary-node"],
            (true, false) => vec!["arbitrary-node"],
            _ => Vec::new(),
        };
    }
    match account(&wanted.name) {
        Some(_) if name_alone => vec!["serviceaccount"],
        Some(_) => Vec::new(),
        None => vec!["user-info"],
    }
}

/// The permission check for one impersonation mode. No mode means legacy impersonation.
struct Check<'a> {
    cx: &'a Context,
    who: &'a Identity,
    mode: Option<&'static str>,
}

impl Check<'_> {
    async fn may(
        &self,
        group: &str,
        resource: &str,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<()> {
        let what = Info {
            verb: match self.mode {
                Some(mode) => format!("impersonate:{mode}"),
                None => "impersonate".into(),
            },
            is_resource: true,
            group: group.into(),
            version: "v1".into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Info::default()
        };
        self.cx.require(self.who, &what).await
    }

    async fn run(&self, what: &Info, wanted: &Identity) -> Result<Identity> {
        if let Some(mode) = self.mode {
            let mut on = what.clone();
            on.verb = format!("impersonate-on:{mode}:{}", what.verb);
            self.cx.require(self.who, &on).await?;
        }
        let mut identity = wanted.clone();
        let group = if self.mode.is_some() {
            AUTHENTICATION
        } else {
            ""
        };
        match (account(&wanted.name), node(&wanted.name)) {
            (Some((namespace, name)), _) => {
                self.may(group, "serviceaccounts", "", namespace, name)
                    .await?;
                if wanted.groups.is_empty() {
                    let all = "system:serviceaccounts".to_owned();
                    identity.groups = vec![all.clone(), format!("{all}:{namespace}")];
                }
            }
            (None, Some(node)) if let Some(mode) = self.mode => {
                // `associated-node` lets a node agent impersonate whichever node it runs on.
                let node = if mode == "associated-node" { "*" } else { node };
                self.may(group, "nodes", "", "", node).await?;
                identity.groups = vec!["system:nodes".into()];
            }
            _ => self.may(group, "users", "", "", &wanted.name).await?,
        }
        if !wanted.uid.is_empty() {
            self.may(AUTHENTICATION, "uids", "", "", &wanted.uid)
                .await?;
        }
        for name in &wanted.groups {
            let never = self.mode.is_some() && (name.is_empty() || name == "system:masters");
            if never {
                let why = format!("impersonating the group {} is not allowed", go_quote(name));
                return Err(Status::forbidden(group, "groups", name, why));
            }
            self.may(group, "groups", "", "", name).await?;
        }
        for (key, values) in &wanted.extra {
            if self.mode.is_some() && !is_valid_extra(key, values) {
                let why = format!(
                    "impersonating the extra {} is not allowed: it needs a lowercase key such as \
                     \"example.com/name\" and values that are not empty",
                    go_quote(key)
                );
                return Err(Status::forbidden(AUTHENTICATION, "userextras", "", why));
            }
            for value in values {
                self.may(AUTHENTICATION, "userextras", key, "", value)
                    .await?;
            }
        }
        let everyone = if identity.name == "system:anonymous" {
            "system:unauthenticated"
        } else {
            "system:authenticated"
        };
        if !identity.is_in(everyone) && !identity.is_in("system:unauthenticated") {
            identity.groups.push(everyone.into());
        }
        Ok(identity)
    }
}
