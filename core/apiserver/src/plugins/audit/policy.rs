//! The audit Policy: the first rule that matches a request sets how much of it is logged.
//!
//! Source: `k8s.io/apiserver/pkg/audit/policy/checker.go`.

use crate::{
    plugins::{
        access::file::{Result, Setting},
        authorization::path_covers,
    },
    request::{Identity, Info},
    validation::name::is_subdomain,
};
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

pub(super) const LEVELS: [&str; 4] = ["None", "Metadata", "Request", "RequestResponse"];
pub(super) const STAGES: [&str; 4] = [
    "RequestReceived",
    "ResponseStarted",
    "ResponseComplete",
    "Panic",
];

/// The part of a request that is logged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) level: Level,
    /// By [`Stage`].
    pub(super) omits_stage: [bool; 4],
    pub(super) omits_managed_fields: bool,
}

pub(crate) struct Policy(Vec<Rule>);

/// An empty list matches everything.
struct Rule {
    extent: Extent,
    users: Vec<String>,
    groups: Vec<String>,
    verbs: Vec<String>,
    namespaces: Vec<String>,
    resources: Vec<GroupResources>,
    paths: Vec<String>,
}

struct GroupResources {
    group: String,
    resources: Vec<String>,
    names: Vec<String>,
}

impl Policy {
    pub(crate) fn read(file: &Value) -> Result<Self> {
        let root = Setting::root(file);
        root.get("kind").one_of(&["Policy"])?;
        root.get("apiVersion").one_of(&["audit.k8s.io/v1"])?;
        root.only(&[
            "apiVersion",
            "kind",
            "metadata",
            "rules",
            "omitStages",
            "omitManagedFields",
        ])?;
        let rules = root.get("rules").items()?;
        root.get("rules")
            .require(!rules.is_empty(), "needs at least one rule")?;
        rules
            .iter()
            .map(|rule| Rule::read(&root, rule))
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Returns `None` for a request that is not logged.
    pub(super) fn extent(&self, user: Option<&Identity>, info: &Info) -> Option<Extent> {
        let extent = self.0.iter().find(|rule| rule.matches(user, info))?.extent;
        (extent.level != Level::None).then_some(extent)
    }
}

impl Rule {
    fn read(policy: &Setting<'_>, rule: &Setting<'_>) -> Result<Self> {
        rule.only(&[
            "level",
            "users",
            "userGroups",
            "verbs",
            "resources",
            "namespaces",
            "nonResourceURLs",
            "omitStages",
            "omitManagedFields",
        ])?;
        let levels = [
            Level::None,
            Level::Metadata,
            Level::Request,
            Level::RequestResponse,
        ];
        let mut extent = Extent {
            level: levels[rule.get("level").one_of(&LEVELS)?],
            omits_stage: [false; 4],
            omits_managed_fields: false,
        };
        for scope in [policy, rule] {
            for stage in scope.get("omitStages").items()? {
                extent.omits_stage[stage.one_of(&STAGES)?] = true;
            }
            if let Some(omits) = scope.get("omitManagedFields").flag()? {
                extent.omits_managed_fields = omits;
            }
        }
        let urls = rule.get("nonResourceURLs");
        let read = Self {
            extent,
            users: rule.get("users").texts()?,
            groups: rule.get("userGroups").texts()?,
            verbs: rule.get("verbs").texts()?,
            namespaces: rule.get("namespaces").texts()?,
            resources: rule
                .get("resources")
                .items()?
                .iter()
                .map(GroupResources::read)
                .collect::<Result<_>>()?,
            paths: urls.texts()?,
        };
        for url in urls.items()? {
            let text = url.text()?;
            let is_valid = text == "*"
                || text.starts_with('/') && !text.strip_suffix('*').unwrap_or(text).contains('*');
            url.require(is_valid, "must start with / and can have * only at its end")?;
            url.require(
                !read.selects_resources(),
                "cannot be combined with resources or namespaces",
            )?;
        }
        Ok(read)
    }

    fn selects_resources(&self) -> bool {
        !self.namespaces.is_empty() || !self.resources.is_empty()
    }

    fn matches(&self, user: Option<&Identity>, info: &Info) -> bool {
        let target = if self.selects_resources() {
            info.is_resource
                && any(&self.namespaces, |namespace| *namespace == info.namespace)
                && any(&self.resources, |resources| resources.matches(info))
        } else {
            any(&self.paths, |path| {
                !info.is_resource && path_covers(path, &info.path)
            })
        };
        target
            && any(&self.verbs, |verb| *verb == info.verb)
            && any(&self.users, |name| {
                user.is_some_and(|user| user.name == *name)
            })
            && any(&self.groups, |group| {
                user.is_some_and(|user| user.is_in(group))
            })
    }
}

impl GroupResources {
    fn read(setting: &Setting<'_>) -> Result<Self> {
        let [group, resources, names] = setting.fields(["group", "resources", "resourceNames"])?;
        let read = Self {
            group: group.text()?.into(),
            resources: resources.texts()?,
            names: names.texts()?,
        };
        group.require(
            matches!(&*read.group, "" | "*") || is_subdomain(&read.group),
            "must be an API group, without a version",
        )?;
        names.require(
            read.names.is_empty() || !read.resources.is_empty(),
            "needs at least one resource",
        )?;
        Ok(read)
    }

    fn matches(&self, info: &Info) -> bool {
        let covers = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || *pattern == info.resource && info.subresource.is_empty(),
            Some((resource, "*")) => resource == info.resource,
            Some((resource, part)) => {
                !part.is_empty()
                    && part == info.subresource
                    && (resource == "*" || resource == info.resource)
            }
        };
        (self.group == "*" || self.group == info.group)
            && any(&self.resources, covers)
            && any(&self.names, |name| *name == info.name)
    }
}

/// Returns whether a list is empty or has a matching item.
fn any<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}
