//! The identity that a credential provider exchanges for a login.

use async_trait::async_trait;
use luthier_env::WallTime;
use std::{collections::BTreeMap, error::Error, fmt};

/// The error of an [`Account`].
pub type AccountError = Box<dyn Error + Send + Sync>;

/// The service account of a requester, for credential providers with `tokenAttributes`.
#[async_trait]
pub trait Account: Sync {
    /// Returns the unique ID of the pod or work to which the tokens are bound.
    fn requester_id(&self) -> &str;

    /// Reads the account.
    async fn get(&self) -> Result<AccountInfo, AccountError>;

    /// Issues a token for `audience`.
    async fn token(&self, audience: &str) -> Result<AccountToken, AccountError>;
}

/// The description of an [`Account`].
#[derive(Clone, Debug)]
pub struct AccountInfo {
    pub(super) id: String,
    pub(super) annotations: BTreeMap<String, String>,
}

impl AccountInfo {
    /// Describes an account. Requesters with the same `id` may share a provider's response. A
    /// provider receives those of the `annotations` that its configuration lists.
    pub fn new(id: impl Into<String>, annotations: BTreeMap<String, String>) -> Self {
        Self {
            id: id.into(),
            annotations,
        }
    }
}

/// A token of an [`Account`].
#[derive(Clone)]
pub struct AccountToken {
    pub(super) text: String,
    pub(super) renew: WallTime,
}

impl AccountToken {
    /// Creates a token that is to be replaced from the time `renew` on.
    pub fn new(text: impl Into<String>, renew: WallTime) -> Self {
        Self {
            text: text.into(),
            renew,
        }
    }
}

impl fmt::Debug for AccountToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccountToken").finish_non_exhaustive()
    }
}
