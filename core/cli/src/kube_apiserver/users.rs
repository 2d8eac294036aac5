//! The flags for authentication and authorization.
//!
//! Sources: `pkg/kubeapiserver/options/authentication.go` and
//! `pkg/kubeapiserver/options/authorization.go`.

use crate::{
    Context, Outcome,
    args::{
        admission,
        envtest::{AuthorizationMode as Mode, KubeApiserver},
    },
};
use luthier_apiserver::{
    Access, Identity,
    authentication::Authenticator,
    extend::{Attributes, Decision},
};
use luthier_pki::TokenKey;
use std::sync::Arc;

/// Returns the authenticator of service account tokens and static tokens.
pub(super) fn authenticator(args: &KubeApiserver) -> Outcome<Authenticator> {
    let key = match &args.service_account_signing_key_file {
        Some(path) => {
            let pem = luthier_pki::read_pem(path).context(path.display())?;
            TokenKey::from_pem(&pem).context(path.display())?
        }
        None => TokenKey::generate()?,
    };
    let mut authenticator = Authenticator::new(Arc::new(key))
        .with_issuer(&args.service_account_issuer)
        .with_audiences(args.api_audiences.iter().filter(|name| !name.is_empty()));

    let Some(path) = &args.token_auth_file else {
        return Ok(authenticator);
    };
    let text = crate::text_file::read(path)?;
    for (index, line) in text
        .lines()
        .map(str::trim)
        .enumerate()
        .filter(|(_, line)| !line.is_empty())
    {
        let place = format!("{}: line {}", path.display(), index + 1);
        let (token, user) = static_token(line)
            .ok_or(r#"expected token,user,uid or token,user,uid,"group,group""#)
            .context(place)?;
        authenticator = authenticator.with_token(token, user);
    }
    Ok(authenticator)
}

/// Parses a line of a token file. Source: `k8s.io/apiserver/pkg/authentication/token/tokenfile`.
fn static_token(line: &str) -> Option<(&str, Identity)> {
    let mut fields = Vec::new();
    let mut rest = line;
    while !rest.is_empty() {
        let (field, after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => rest.split_at(rest.find(',').unwrap_or(rest.len())),
        };
        fields.push(field);
        rest = after.strip_prefix(',').or(after.is_empty().then_some(""))?;
    }
    if line.ends_with(',') {
        fields.push("");
    }

    let [token, name, uid, groups @ ..] = &fields[..] else {
        return None;
    };
    let mut user = Identity::new(*name);
    user.uid = (*uid).to_owned();
    let groups = groups.first().copied().unwrap_or_default().split(',');
    let groups = groups.filter(|group| !group.is_empty());
    (!token.is_empty()).then(|| (*token, groups.fold(user, Identity::group)))
}

/// Returns the settings of the authorizers, of external authenticators and of the audit log.
pub(super) fn access(args: &KubeApiserver) -> Outcome<Access> {
    let modes = &args.authorization_mode;
    if !allows_all(args) && !modes.contains(&Mode::Rbac) {
        return Err("--authorization-mode: expected RBAC or AlwaysAllow among the modes".into());
    }

    // Only a webhook can deny, so only its place in the order matters.
    let webhook = modes.iter().position(|mode| *mode == Mode::Webhook);
    if webhook.is_some_and(|index| index + 1 < modes.len()) {
        return Err("--authorization-mode: Webhook must be the last mode".into());
    }
    if webhook.is_some() != args.access.authorization_webhook_config_file.is_some() {
        let why = "the mode Webhook and --authorization-webhook-config-file require each other";
        return Err(why).context("--authorization-mode");
    }

    let mut access = args.access.to_access(admission::enabled(args));
    if allows_all(args) {
        // Otherwise a request without credentials could do everything.
        access = access.with_anonymous_auth(false);
    }
    // The simulated kubelets have no other permissions.
    if !modes.contains(&Mode::Node) && args.nodes.is_none() {
        access = access.without_node_authorizer();
    }
    Ok(access)
}

pub(super) fn allows_all(args: &KubeApiserver) -> bool {
    args.authorization_mode.contains(&Mode::AlwaysAllow)
}

/// Decides as the mode `AlwaysAllow` does.
pub(super) fn allow(_: &Attributes<'_>) -> Decision {
    Decision::Allow(String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_line_is_read_as_csv_with_at_least_three_fields() {
        let (token, user) = static_token(r#"t,"a, b",7,"x,y",ignored"#).unwrap();
        assert_eq!((token, &*user.name, &*user.uid), ("t", "a, b", "7"));
        assert!(user.is_in("x") && user.is_in("y") && !user.is_in("ignored"));

        assert!(static_token("t,a,").is_some());
        for line in ["t,a", ",a,7", r#"t,a,7,"x"#, r#"t,"a"b,7"#] {
            assert!(static_token(line).is_none(), "{line}");
        }
    }
}
