//! Asks the authenticators in order.

use super::{Authenticated, Authenticator, rejected};
use crate::{
    extend::{Context, Credentials},
    request::Identity,
    response::websocket,
};
use http::{HeaderMap, header};
use luthier_object::status::{Result, Status, aggregate, go_quote};

const AUTHENTICATED: &str = "system:authenticated";

/// Authenticates a request. `certificate` (DER) was verified during the TLS handshake.
pub(crate) async fn identify(
    cx: &Context,
    authenticator: &Authenticator,
    headers: &HeaderMap,
    certificate: Option<&[u8]>,
    path: &str,
) -> Result<Identity> {
    let bearer = bearer(headers);
    let protocol = if bearer.is_some() {
        Ok(None)
    } else {
        websocket::token(headers)
    };
    let token = bearer.or_else(|| protocol.as_ref().ok()?.as_deref());
    let credentials = Credentials {
        headers,
        token,
        certificate,
        path,
    };
    let why = match (
        authenticator
            .ask_all(cx, &credentials, &authenticator.audiences)
            .await,
        &protocol,
    ) {
        (Ok(Some((user, _))), _) => return Ok(user),
        (Ok(None), Ok(_)) => return Ok(Identity::anonymous()),
        (Ok(None), Err(why)) => (*why).to_owned(),
        (Err(why), _) => why,
    };
    tracing::debug!(why, "rejected credentials");
    Err(Status::unauthorized())
}

impl Authenticator {
    /// Returns the first user whose credentials are valid for one of `wanted`, `None` if there are no
    /// credentials, or the causes of their rejection.
    pub(super) async fn ask_all(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
        wanted: &[String],
    ) -> std::result::Result<Option<Authenticated>, String> {
        let mut causes = Vec::new();
        for authenticator in &cx.authenticators {
            let Some(found) = authenticator
                .authenticate_for(cx, credentials, wanted)
                .await
                .transpose()
            else {
                continue;
            };
            match found.and_then(|found| self.accept(found, wanted)) {
                Ok(accepted) => return Ok(Some(accepted)),
                Err(status) => causes.push(status.message),
            }
        }
        if credentials.token.is_some() {
            causes.insert(0, "invalid bearer token".to_owned());
        }
        if causes.is_empty() {
            Ok(None)
        } else {
            Err(aggregate(causes))
        }
    }

    /// Narrows the audiences to those in `wanted`, and marks the user as authenticated.
    pub(super) fn accept(
        &self,
        (mut user, mut audiences): Authenticated,
        wanted: &[String],
    ) -> Result<Authenticated> {
        if audiences.is_empty() {
            audiences.clone_from(&self.audiences);
        }
        if !audiences.iter().any(|audience| wanted.contains(audience)) {
            let [own, wanted] = [&audiences[..], wanted]
                .map(|all| Vec::from_iter(all.iter().map(|one| go_quote(one))).join(" "));
            return Err(rejected(format!(
                "token audiences [{own}] is invalid for the target audiences [{wanted}]"
            )));
        }
        audiences.retain(|audience| wanted.contains(audience));
        mark_authenticated(&mut user);
        Ok((user, audiences))
    }
}

pub(super) fn mark_authenticated(user: &mut Identity) {
    if !user.is_in(AUTHENTICATED)
        && !user.is_in("system:unauthenticated")
        && user.name != "system:anonymous"
    {
        user.groups.push(AUTHENTICATED.into());
    }
}

/// Returns the bearer token of a request. As in Kubernetes, other schemes and empty tokens are
/// ignored.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes().trim_ascii();
    let (scheme, rest) = value.split_at_checked("bearer ".len())?;
    let token = &rest[..memchr::memchr(b' ', rest).unwrap_or(rest.len())];
    // A token that is not text is still a token, and matches none.
    let token = str::from_utf8(token).unwrap_or("\u{fffd}");
    (scheme.eq_ignore_ascii_case(b"bearer ") && !token.is_empty()).then_some(token)
}
