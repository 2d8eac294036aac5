//! The service's own users, and what RBAC allows them.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use luthier::cluster::api::{Identity, extend::Credentials};
use ring::digest::{SHA256, digest};
use serde_json::json;
use std::{collections::BTreeMap, str::FromStr};

/// The group whose members may read and write reminders.
pub const USERS_GROUP: &str = "reminder-users";

/// The users of the API. A real service looks them up in its own database.
///
/// It is parsed from lines of the form `TOKEN NAME GROUP...`.
#[derive(Debug, Default)]
pub struct Users {
    /// By the hash of their token, so that the time of a lookup reveals nothing of it.
    by_hash: BTreeMap<Vec<u8>, Identity>,
}

impl Users {
    /// Returns the user whose bearer token a request has. After `None` the request gets 401, unless
    /// it has no token or one of a service account.
    pub fn identify(&self, credentials: &Credentials) -> Option<Identity> {
        self.by_hash.get(&hash(credentials.token?)).cloned()
    }
}

impl FromStr for Users {
    type Err = InvalidLine;

    fn from_str(text: &str) -> Result<Self, InvalidLine> {
        let mut users = Self::default();
        for (index, line) in text.lines().enumerate() {
            let invalid = InvalidLine { number: index + 1 };
            let mut words = line.split_whitespace();
            let Some(token) = words.next() else {
                continue;
            };

            let name = words.next().ok_or(invalid)?;
            let user = words.fold(Identity::new(name), Identity::group);
            if users.by_hash.insert(hash(token), user).is_some() {
                return Err(invalid);
            }
        }
        Ok(users)
    }
}

/// A line that names no user, or repeats a token.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "line {number} of the users is invalid: expected a token of its own, a name, and any groups"
)]
pub struct InvalidLine {
    number: usize,
}

fn hash(token: &str) -> Vec<u8> {
    digest(&SHA256, token.as_bytes()).as_ref().to_vec()
}

/// Lets the members of [`USERS_GROUP`] use reminders. Any number of replicas may do so at once.
pub(crate) async fn install_role(admin: Client) -> kube::Result<()> {
    let rbac = "rbac.authorization.k8s.io";
    let role = json!({
        "apiVersion": format!("{rbac}/v1"),
        "kind": "ClusterRole",
        "metadata": { "name": USERS_GROUP },
        "rules": [{
            "apiGroups": ["example.luthier.dev"],
            "resources": ["reminders"],
            "verbs": ["get", "list", "watch", "create", "update", "patch", "delete"],
        }],
    });
    let binding = json!({
        "apiVersion": format!("{rbac}/v1"),
        "kind": "ClusterRoleBinding",
        "metadata": { "name": USERS_GROUP },
        "roleRef": { "apiGroup": rbac, "kind": "ClusterRole", "name": USERS_GROUP },
        "subjects": [{ "apiGroup": rbac, "kind": "Group", "name": USERS_GROUP }],
    });

    let params = PatchParams::apply("own-api").force();
    let roles = Api::<ClusterRole>::all(admin.clone());
    roles
        .patch(USERS_GROUP, &params, &Patch::Apply(role))
        .await?;
    let bindings = Api::<ClusterRoleBinding>::all(admin);
    bindings
        .patch(USERS_GROUP, &params, &Patch::Apply(binding))
        .await?;
    Ok(())
}
