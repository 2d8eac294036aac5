//! The rules of a FlowSchema.
//!
//! Source: `k8s.io/apiserver/pkg/util/flowcontrol/rule.go`.

use crate::{
    request::{Identity, Info},
    validation::Field,
};

/// An item of `spec.rules`.
pub(super) struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    /// Verbs and URLs.
    paths: Vec<[Names; 2]>,
}

enum Subject {
    Any,
    User(String),
    Group(String),
    /// The service accounts whose user names have this prefix.
    Accounts(String),
}

struct ResourceRule {
    verbs: Names,
    groups: Names,
    resources: Names,
    namespaces: Names,
    is_cluster_scope: bool,
}

/// A list in which `*` matches everything.
struct Names(Vec<String>);

impl Rule {
    pub(super) fn read(rule: Field<'_>) -> Self {
        let resources = rule.peek("resourceRules").each().map(|rule| ResourceRule {
            verbs: Names::read(rule, "verbs"),
            groups: Names::read(rule, "apiGroups"),
            resources: Names::read(rule, "resources"),
            namespaces: Names::read(rule, "namespaces"),
            is_cluster_scope: rule.get("clusterScope").flag(),
        });
        let paths = rule.peek("nonResourceRules").each();
        Self {
            subjects: rule
                .peek("subjects")
                .each()
                .filter_map(Subject::read)
                .collect(),
            resources: resources.collect(),
            paths: paths
                .map(|rule| {
                    [
                        Names::read(rule, "verbs"),
                        Names::read(rule, "nonResourceURLs"),
                    ]
                })
                .collect(),
        }
    }

    pub(super) fn matches(&self, user: &Identity, info: &Info) -> bool {
        // As in Kubernetes, a URL matches the paths below it even without `/*`.
        let covers = |url: &str| {
            let rest = info
                .path
                .strip_prefix(url.trim_end_matches('*').trim_end_matches('/'));
            url == info.path || rest.is_some_and(|rest| rest.starts_with('/'))
        };
        self.subjects.iter().any(|subject| subject.matches(user))
            && if info.is_resource {
                self.resources.iter().any(|rule| rule.matches(info))
            } else {
                self.paths
                    .iter()
                    .any(|[verbs, urls]| verbs.has(&info.verb) && urls.any(covers))
            }
    }
}

impl Subject {
    fn read(subject: Field<'_>) -> Option<Self> {
        let text = |path| subject.peek(path).text().into_owned();
        let prefix = || {
            format!(
                "system:serviceaccount:{}:",
                text("serviceAccount.namespace")
            )
        };
        Some(match &*text("kind") {
            "User" if text("user.name") == "*" => Self::Any,
            "User" => Self::User(text("user.name")),
            "Group" if text("group.name") == "*" => Self::Any,
            "Group" => Self::Group(text("group.name")),
            "ServiceAccount" if text("serviceAccount.name") == "*" => Self::Accounts(prefix()),
            "ServiceAccount" => Self::User(prefix() + &text("serviceAccount.name")),
            _ => return None,
        })
    }

    fn matches(&self, user: &Identity) -> bool {
        match self {
            Self::Any => true,
            Self::User(name) => user.name == *name,
            Self::Group(name) => user.is_in(name),
            Self::Accounts(prefix) => user.name.starts_with(prefix),
        }
    }
}

impl ResourceRule {
    fn matches(&self, info: &Info) -> bool {
        let is_resource = |name: &str| {
            name.split_once('/').unwrap_or((name, "")) == (&info.resource, &info.subresource)
        };
        let is_in_scope = match &*info.namespace {
            "" => self.is_cluster_scope,
            namespace => self.namespaces.has(namespace),
        };
        is_in_scope
            && self.verbs.has(&info.verb)
            && self.groups.has(&info.group)
            && self.resources.any(is_resource)
    }
}

impl Names {
    fn read(rule: Field<'_>, name: &str) -> Self {
        Self(
            rule.get(name)
                .texts()
                .into_iter()
                .map(String::from)
                .collect(),
        )
    }

    fn has(&self, wanted: &str) -> bool {
        self.any(|name| name == wanted)
    }

    fn any(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.0.iter().any(|name| name == "*" || matches(name))
    }
}
