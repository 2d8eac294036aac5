//! The default roles and bindings of a new cluster.
//!
//! Source: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy`.

use super::rule::Rule;
use crate::builtin::initial::Initial;
use luthier_object::kinds::Table;
use serde_json::{Value, json};

const TABLE: &str = include_str!("roles.txt");
const OWN_TABLE: &str = include_str!("own_roles.txt");
/// The annotation whose value `false` keeps a default role or binding as it is.
pub(super) const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const GROUP: &str = "rbac.authorization.k8s.io";

/// Returns Kubernetes' 69 cluster roles and 50 bindings, and the 7 roles and bindings in
/// kube-system and kube-public, those of Luthier's own loops, and those for the optional kinds in
/// `served`.
pub(crate) fn initial_objects(served: &Table) -> Vec<Initial> {
    let mut objects = read(TABLE);
    objects.extend(read(OWN_TABLE));
    if served
        .versions("scheduling.k8s.io", "podgroups")
        .next()
        .is_some()
    {
        objects.extend(for_pod_groups());
    }
    if served.versions("metrics.k8s.io", "pods").next().is_some() {
        objects.extend(for_resource_metrics());
    }
    objects
}

/// Returns the roles and bindings for PodGroups. The scheduler's is separate, because PodGroups
/// may be enabled in a cluster whose default roles already exist.
fn for_pod_groups() -> Vec<Initial> {
    read(
        "role * luthier:pod-group-scheduler
  get,list,watch scheduling.k8s.io podgroups
  patch,update scheduling.k8s.io podgroups/status
binding * luthier:pod-group-scheduler luthier:pod-group-scheduler User=system:kube-scheduler
role * system:controller:podgroup-protection-controller
  get,list,update,watch scheduling.k8s.io podgroups
  get,list,watch core pods
binding * system:controller:podgroup-protection-controller system:controller:podgroup-protection-controller ServiceAccount=kube-system/podgroup-protection-controller",
    )
}

/// Returns the role that adds resource metrics to `view`, `edit` and `admin`. Its name is not that
/// of metrics-server's role, so that installing or removing metrics-server leaves it alone.
fn for_resource_metrics() -> Vec<Initial> {
    read(
        "role * luthier:metrics-reader to=view to=edit to=admin
  get,list,watch metrics.k8s.io nodes,pods",
    )
}

fn read(table: &'static str) -> Vec<Initial> {
    let mut found: Vec<Initial> = Vec::new();
    for line in table.lines().filter(|l| !l.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match (line.starts_with(' '), &words[..]) {
            (true, rule) => {
                if let Some(Value::Array(rules)) = found
                    .last_mut()
                    .and_then(|role| role.object.get_mut("rules"))
                {
                    rules.push(to_json(&read_rule(rule)));
                }
            }
            (false, ["role", namespace, name, aggregation @ ..]) => {
                found.push(role(namespace, name, aggregation));
            }
            (false, ["binding", namespace, name, role, subjects @ ..]) => {
                found.push(binding(namespace, name, role, subjects));
            }
            _ => {}
        }
    }
    found
}

/// Returns the rules of one of the cluster roles.
pub(super) fn rules_of(name: &str) -> Vec<Rule> {
    let head = format!("role * {name}");
    let mut lines = TABLE.lines().skip_while(|l| *l != head).skip(1);
    std::iter::from_fn(|| lines.next().filter(|l| l.starts_with(' ')))
        .map(|l| read_rule(&l.split_whitespace().collect::<Vec<_>>()))
        .collect()
}

fn list(text: &str) -> Vec<String> {
    let plain = |s: &str| {
        if s == "core" {
            String::new()
        } else {
            s.to_owned()
        }
    };
    text.split(',').map(plain).collect()
}

fn read_rule(words: &[&str]) -> Rule {
    let verbs = words.first().map(|w| list(w)).unwrap_or_default();
    match words.get(1..).unwrap_or_default() {
        ["url", paths] => Rule {
            verbs,
            paths: list(paths),
            ..Rule::default()
        },
        [groups, resources, names @ ..] => Rule {
            verbs,
            groups: list(groups),
            resources: list(resources),
            names: names.first().map(|n| list(n)).unwrap_or_default(),
            ..Rule::default()
        },
        _ => Rule::default(),
    }
}

/// Converts a rule to its JSON form in roles and reviews.
pub(super) fn to_json(rule: &Rule) -> Value {
    let fields = [
        ("verbs", &rule.verbs),
        ("apiGroups", &rule.groups),
        ("resources", &rule.resources),
        ("resourceNames", &rule.names),
        ("nonResourceURLs", &rule.paths),
    ];
    let present = fields.into_iter().filter(|(_, values)| !values.is_empty());
    Value::Object(
        present
            .map(|(name, values)| (name.to_owned(), json!(values)))
            .collect(),
    )
}

fn object(
    namespace: &str,
    kind: [&'static str; 2],
    resource: [&'static str; 2],
    name: &str,
) -> Initial {
    let of_cluster = namespace == "*";
    let which = usize::from(!of_cluster);
    let mut metadata = json!({
        "name": name,
        "annotations": {AUTO_UPDATE: "true"},
        "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}
    });
    let namespace = if of_cluster { "" } else { namespace };
    if !of_cluster {
        metadata["namespace"] = namespace.into();
    }
    Initial {
        group: GROUP,
        version: "v1",
        resource: resource[which],
        namespace: namespace.to_owned(),
        object: json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind[which], "metadata": metadata}),
    }
}

fn role(namespace: &str, name: &str, aggregation: &[&str]) -> Initial {
    let kinds = ["ClusterRole", "Role"];
    let mut role = object(namespace, kinds, ["clusterroles", "roles"], name);
    role.object["rules"] = json!([]);
    for word in aggregation {
        let (way, other) = word.split_once('=').unwrap_or_default();
        let label = format!("{GROUP}/aggregate-to-{other}");
        if way == "to" {
            role.object["metadata"]["labels"][label] = "true".into();
        } else {
            role.object["aggregationRule"] =
                json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
            role.object["rules"] = Value::Null;
        }
    }
    role
}

fn binding(namespace: &str, name: &str, role: &str, subjects: &[&str]) -> Initial {
    let kinds = ["ClusterRoleBinding", "RoleBinding"];
    let resources = ["clusterrolebindings", "rolebindings"];
    let mut binding = object(namespace, kinds, resources, name);
    let of_role = if namespace == "*" {
        "ClusterRole"
    } else {
        "Role"
    };
    binding.object["roleRef"] = json!({"apiGroup": GROUP, "kind": of_role, "name": role});
    let subject = |text: &&str| {
        let (kind, name) = text.split_once('=').unwrap_or_default();
        match name.split_once('/') {
            Some((namespace, name)) => json!({"kind": kind, "name": name, "namespace": namespace}),
            None => json!({"apiGroup": GROUP, "kind": kind, "name": name}),
        }
    };
    if !subjects.is_empty() {
        binding.object["subjects"] = subjects.iter().map(subject).collect();
    }
    binding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_role_counts_match_kubernetes() {
        let count = |resource: &str| {
            read(TABLE)
                .iter()
                .filter(|o| o.resource == resource)
                .count()
        };
        let counts = [
            "clusterroles",
            "clusterrolebindings",
            "roles",
            "rolebindings",
        ]
        .map(count);
        assert_eq!(counts, [69, 50, 7, 7]);
        assert!(rules_of("system:node").len() > 10);
    }
}
