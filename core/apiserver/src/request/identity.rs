//! The identity of the user who makes a request.
//!
//! Source: `k8s.io/apiserver/pkg/authentication/user/user.go`.

use serde_json::Value;
use std::collections::BTreeMap;

/// The user that a request runs as, like Kubernetes' `UserInfo`.
///
/// ```
/// use luthier_apiserver::Identity;
///
/// let user = Identity::new("ann").group("developers");
/// assert!(user.is_in("developers") && user.is_in("system:authenticated"));
/// assert!(Identity::admin().is_in("system:masters"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The user name, such as `system:kube-scheduler`.
    pub name: String,
    /// The user's UID; empty if the credential has none.
    pub uid: String,
    /// The user's groups, such as `system:masters`.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
    /// Set by [`component`](Self::component). No credential or impersonation yields it.
    pub(crate) is_component: bool,
}

impl Identity {
    /// The key in [`extra`](Self::extra) that identifies the credential used.
    pub(crate) const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";

    /// Creates an authenticated user, who is a member of `system:authenticated`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            groups: vec!["system:authenticated".into()],
            ..Self::default()
        }
    }

    /// Returns `system:admin`, a member of `system:masters`, who has every permission.
    pub fn admin() -> Self {
        Self::new("system:admin").group("system:masters")
    }

    /// Returns the user of a ServiceAccount, with the groups that its tokens have.
    pub fn service_account(namespace: &str, name: &str) -> Self {
        Self::new(format!("system:serviceaccount:{namespace}:{name}"))
            .group(format!("system:serviceaccounts:{namespace}"))
            .group("system:serviceaccounts")
    }

    /// Marks the user of an in-process client as a component of the control plane.
    ///
    /// An [added authorizer](crate::Builder::add_authorizer) cannot deny what the component's roles
    /// allow. A server without the RBAC group gives it the default roles of its user.
    #[must_use]
    pub fn component(mut self) -> Self {
        self.is_component = true;
        self
    }

    /// Returns `system:anonymous`, the identity of a request without credentials.
    pub fn anonymous() -> Self {
        Self {
            name: "system:anonymous".into(),
            groups: vec!["system:unauthenticated".into()],
            ..Self::default()
        }
    }

    /// Adds the user to a group.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        let group = group.into();
        if !self.is_in(&group) {
            self.groups.insert(0, group);
        }
        self
    }

    /// Returns the identity as a `UserInfo` of `authentication.k8s.io/v1`.
    pub(crate) fn user_info(&self) -> Value {
        let mut info = Value::from_iter([("username", &*self.name)]);
        if !self.uid.is_empty() {
            info["uid"] = self.uid.as_str().into();
        }
        if !self.groups.is_empty() {
            info["groups"] = self.groups.clone().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = Value::from_iter(self.extra.clone());
        }
        info
    }

    /// Returns whether the user is in a group.
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}
