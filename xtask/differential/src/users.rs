//! The users that cases run as: a tenant, nodes, and every component that has a default role.

use crate::{
    aliases::NAME,
    case::Actor,
    generate::Generator,
    json::{fields, items, text},
    servers::{Request, Response, Servers},
    subject::Subject,
};
use luthier_lab::Outcome;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// The user with `edit` in each namespace of the run.
pub(crate) const TENANT: &str = "tenant";
/// A user with `cluster-admin` outside `system:masters`, who brings every kind to the webhooks.
const OPERATOR: &str = "operator";

/// The users, each with the resources that kube-apiserver's cluster roles let it write.
pub(crate) struct Users(BTreeMap<String, BTreeSet<String>>);

impl Users {
    /// Grants the roles, registers the webhooks, and waits until both are in effect.
    pub(crate) fn create(servers: &Servers) -> Outcome<Self> {
        aggregate_edit(servers)?;
        servers.ensure(
            &format!("{RBAC}/clusterrolebindings"),
            binding(OPERATOR, "cluster-admin"),
        )?;
        servers.register_webhooks()?;
        let path = "/api/v1/namespaces/default/configmaps?dryRun=All";
        let mut probe = Request::new("POST", path, json!({"metadata": {"name": "probe"}}));
        for user in [OPERATOR, TENANT] {
            probe.user = Some(user.into());
            servers.wait_for(&probe, &|response| fields(&response.calls).count() == 2)?;
        }

        let [roles, _] = list(servers, "clusterroles");
        let mut users = Self(BTreeMap::new());
        for resource in ["clusterrolebindings", "rolebindings"] {
            let [bindings, _] = list(servers, resource);
            for binding in items(&bindings) {
                for user in items(&binding["subjects"]).iter().filter_map(user_of) {
                    users.add(user, &roles, text(&binding["roleRef"]["name"]));
                }
            }
        }
        // The first has the generated pods, and the second the name of the case's object.
        for node in ["a", NAME] {
            users.add(format!("system:node:{node}"), &roles, "system:node");
        }
        Ok(users)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Picks the user of a case, or `None` for the administrator. Most users may write the kind,
    /// because a request that RBAC denies reaches no other guard.
    pub(crate) fn pick(&self, subject: &Subject, generator: &mut Generator<'_>) -> Option<Actor> {
        let plural = subject.path.rsplit('/').next().unwrap_or_default();
        let choice = generator.below(10);
        let is_candidate = |user: &&String| match choice {
            0 => true,
            1 => *user == TENANT || user.starts_with("system:node:"),
            2 => self.0[*user].contains("*"),
            3..6 => *user == OPERATOR || self.0[*user].contains(plural),
            _ => false,
        };
        let candidates = Vec::from_iter(self.names().filter(is_candidate));
        (!candidates.is_empty()).then(|| Actor {
            user: String::clone(*generator.pick(&candidates)),
            creates: generator.one_in(4),
        })
    }

    fn add(&mut self, user: String, roles: &Value, role: &str) {
        let resources = self.0.entry(user).or_default();
        let is_read = |verb: &Value| matches!(text(verb), "get" | "list" | "watch");
        let named = items(roles)
            .iter()
            .filter(|found| found["metadata"]["name"] == role);
        for rule in named.flat_map(|role| items(&role["rules"])) {
            if !items(&rule["verbs"]).iter().all(is_read) {
                let names = items(&rule["resources"]).iter().map(text);
                resources.extend(
                    names
                        .filter_map(|name| name.split('/').next())
                        .map(String::from),
                );
            }
        }
    }
}

/// Returns a binding of a cluster role to a user.
pub(crate) fn binding(user: &str, role: &str) -> Value {
    json!({
        "metadata": {"name": user},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}],
    })
}

fn user_of(subject: &Value) -> Option<String> {
    let name = text(&subject["name"]);
    match text(&subject["kind"]) {
        "User" => Some(name.into()),
        "ServiceAccount" => Some(format!(
            "system:serviceaccount:{}:{name}",
            text(&subject["namespace"])
        )),
        _ => None,
    }
}

fn list(servers: &Servers, resource: &str) -> [Value; 2] {
    let responses = servers.exchange([&Request::get(&format!("{RBAC}/{resource}")); 2]);
    responses.map(|response| response.body["items"].clone())
}

/// Fills each server's role `edit` from its own roles, which no controller is there to do.
fn aggregate_edit(servers: &Servers) -> Outcome {
    let is_part = |role: &&Value| {
        fields(&role["metadata"]["labels"]).any(|(label, _)| {
            label.ends_with("/aggregate-to-edit") || label.ends_with("/aggregate-to-view")
        })
    };
    let patches = list(servers, "clusterroles").map(|roles| {
        let parts = items(&roles).iter().filter(is_part);
        let rules = Vec::from_iter(parts.flat_map(|role| items(&role["rules"])));
        Request::new(
            "PATCH",
            &format!("{RBAC}/clusterroles/edit"),
            json!({"rules": rules}),
        )
    });
    servers
        .exchange(patches.each_ref())
        .iter()
        .try_for_each(Response::require_success)
}
