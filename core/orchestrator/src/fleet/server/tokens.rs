//! The issue and the revocation of tokens, for a server's own program and for its callers.

use crate::fleet::{
    connection::{check_same_fleet, parse_token},
    error::{Error, Result},
    grant::{Grant, TokenStatus},
};
use luthier_membership::{Authority, Role};
use std::time::Duration;

/// Issues a token. Only a client's can have a grant.
pub(super) async fn issue(
    authority: &Authority,
    role: Role,
    grant: Option<&Grant>,
    ttl: Duration,
) -> Result<String> {
    let issued = match grant {
        None => authority.issue_token(role, ttl).await,
        Some(grant) => {
            grant.check()?;
            let restriction = serde_json::json!(grant);
            (authority.issue_restricted_token(Role::Client, restriction, ttl)).await
        }
    };
    Ok(issued.map_err(Error::membership)?.to_string())
}

/// Revokes a token that is given whole or by its ID.
pub(super) async fn revoke(authority: &Authority, token: &str) -> Result<()> {
    let whole = parse_token(token).ok();
    if let Some(whole) = &whole {
        check_same_fleet(whole, authority.keys().certificate())?;
    }
    let id = whole.as_ref().map_or(token, |whole| whole.id());
    authority.revoke_token(id).await.map_err(Error::membership)
}

pub(super) async fn list(authority: &Authority) -> Result<Vec<TokenStatus>> {
    let records = authority.issued_tokens().await.map_err(Error::membership)?;
    Ok(records.into_iter().filter_map(TokenStatus::of).collect())
}
