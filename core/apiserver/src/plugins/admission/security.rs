//! PodSecurity admission: enforces the Pod Security Standard that a namespace's labels select.
//!
//! Source: `k8s.io/pod-security-admission/admission/admission.go`.

use super::{
    Plugin, forbidden, is_core, is_to,
    namespace::namespace_of,
    standards::{LATEST, Level, Version, Violation, violations},
};
use crate::{
    extend::Context,
    offload,
    request::{Operation, Write},
};
use luthier_object::{
    status::{FieldError, Result, Status, go_quote},
    tree::{NodeId, Tree},
};
use std::collections::BTreeMap;

pub(super) const POD_SECURITY: Plugin = Plugin::new("PodSecurity", |write| {
    is_core(write, "namespaces") || path_of_pod(write).is_some()
})
.with_async_check(|cx, write, new| Box::pin(check(cx, write, new)));

/// The path of the pod template in each group and plural.
const TEMPLATES: [(&str, &str, &[&str]); 8] = [
    ("", "podtemplates", &["template"]),
    ("", "replicationcontrollers", &["spec", "template"]),
    ("apps", "daemonsets", &["spec", "template"]),
    ("apps", "deployments", &["spec", "template"]),
    ("apps", "replicasets", &["spec", "template"]),
    ("apps", "statefulsets", &["spec", "template"]),
    (
        "batch",
        "cronjobs",
        &["spec", "jobTemplate", "spec", "template"],
    ),
    ("batch", "jobs", &["spec", "template"]),
];
const PREFIX: &str = "pod-security.kubernetes.io/";
/// The subresources of pods that cannot change a pod's spec. All others are evaluated.
const IGNORED_SUBRESOURCES: [&str; 8] = [
    "attach",
    "binding",
    "eviction",
    "exec",
    "log",
    "portforward",
    "proxy",
    "status",
];
/// The number of existing pods that are checked when a namespace's level becomes stricter.
const MAX_CHECKED_PODS: usize = 3000;

/// A level and the version of its rules, as `baseline:latest`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Rule(Level, Version);

impl Rule {
    fn text(self) -> String {
        let level = match self.0 {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.1 {
            LATEST => format!("{level}:latest"),
            minor => format!("{level}:v1.{minor}"),
        }
    }

    fn violations(self, tree: &Tree, pod: NodeId) -> Vec<Violation> {
        violations(tree, pod, self.0, self.1)
    }
}

/// A namespace's policy: the levels above which pods are rejected, audited or cause a warning.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Policy {
    enforce: Rule,
    audit: Rule,
    warn: Rule,
}

fn level(text: &str) -> Option<Level> {
    match text {
        "privileged" => Some(Level::Privileged),
        "baseline" => Some(Level::Baseline),
        "restricted" => Some(Level::Restricted),
        _ => None,
    }
}

fn version(text: &str) -> Option<Version> {
    let minor = text.strip_prefix("v1.");
    let minor = minor.filter(|m| *m == "0" || !m.starts_with(['0', '+']));
    match text {
        "latest" => Some(LATEST),
        _ => minor?.parse().ok(),
    }
}

/// Parses a namespace's policy, and returns the errors in its labels with it. An invalid `enforce`
/// label counts as the strictest setting.
fn parse_policy(label: &dyn Fn(&str) -> Option<String>) -> (Policy, Vec<FieldError>) {
    let mut errors = Vec::new();
    let mut complain = |name: &str, value: &str, why| {
        let path = format!("metadata.labels[{PREFIX}{name}]");
        errors.push(FieldError::invalid(path, value, why));
    };
    let mut rule = |mode: &str, unknown: Level| {
        let named = label(mode);
        let since = label(&format!("{mode}-version"));
        let found = named.as_deref().map(|text| {
            level(text).ok_or_else(|| {
                complain(
                    mode,
                    text,
                    "must be one of privileged, baseline, restricted",
                );
            })
        });
        let version = since.as_deref().map(|text| {
            version(text).unwrap_or_else(|| {
                let name = format!("{mode}-version");
                complain(&name, text, "must be \"latest\" or \"v1.x\"");
                LATEST
            })
        });
        let given = found.map(|f| f.unwrap_or(unknown));
        let rule = Rule(
            given.unwrap_or(Level::Privileged),
            version.unwrap_or(LATEST),
        );
        (
            rule,
            found.is_some_and(|f| f.is_ok()),
            given.is_some(),
            version.is_some(),
        )
    };
    let (enforce, named, ..) = rule("enforce", Level::Restricted);
    let (audit, ..) = rule("audit", Level::Privileged);
    let (mut warn, _, says_level, says_version) = rule("warn", Level::Privileged);
    if named && !says_level && enforce.0 > warn.0 {
        let version = if says_version { warn.1 } else { enforce.1 };
        warn = Rule(enforce.0, version);
    }
    (
        Policy {
            enforce,
            audit,
            warn,
        },
        errors,
    )
}

/// Formats violations as `privileged (container "c" must not ..), hostPort (..)`.
fn details(violations: &[Violation]) -> String {
    let all: Vec<String> = violations
        .iter()
        .map(|(reason, detail)| format!("{reason} ({detail})"))
        .collect();
    all.join(", ")
}

fn policy(namespace: &Tree) -> (Policy, Vec<FieldError>) {
    let labels = namespace.path(&["metadata", "labels"]);
    parse_policy(&|name| {
        Some(
            namespace
                .field_str(labels?, &format!("{PREFIX}{name}"))?
                .into_owned(),
        )
    })
}

/// Returns the path of the pod or template that a write can change.
pub(super) fn path_of_pod(write: &Write<'_>) -> Option<&'static [&'static str]> {
    if write.kind.group.is_empty() && write.kind.plural == "pods" {
        return (!IGNORED_SUBRESOURCES.contains(&write.subresource)).then_some(&[]);
    }
    let found = TEMPLATES
        .iter()
        .find(|(group, plural, _)| is_to(write, group, plural, ""));
    found.map(|(.., path)| *path)
}

async fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(path) = path_of_pod(write) else {
        return check_namespace(cx, write, new).await;
    };
    let (is_pod, Some(pod)) = (path.is_empty(), new.path(path)) else {
        return Ok(());
    };
    let namespace = namespace_of(cx, write).await?;
    let labels = Vec::from_iter(
        namespace
            .labels()
            .filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value))),
    );
    if labels.is_empty() || is_pod && write.old.is_some_and(|old| images(old) == images(new)) {
        return Ok(());
    }
    let (policy, _) = parse_policy(&|name| {
        labels
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| (*value).to_owned())
    });
    let describe = |verb: &str, rule: Rule| {
        let found = rule.violations(new, pod);
        (!found.is_empty()).then(|| {
            format!(
                "{verb} PodSecurity {}: {}",
                go_quote(&rule.text()),
                details(&found)
            )
        })
    };
    if let Some(text) = describe("would violate", policy.audit) {
        write
            .request
            .annotate(format!("{PREFIX}audit-violations"), text);
    }
    if is_pod {
        write
            .request
            .annotate(format!("{PREFIX}enforce-policy"), policy.enforce.text());
        if let Some(why) = describe("violates", policy.enforce) {
            return Err(forbidden(write, Some(new), why));
        }
    }
    if !(is_pod && policy.warn == policy.enforce)
        && let Some(text) = describe("would violate", policy.warn)
    {
        write.request.warn(text);
    }
    Ok(())
}

/// Returns the images by container name: the only relevant part of a pod that can change.
fn images(pod: &Tree) -> BTreeMap<String, String> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    let lists = lists.iter().filter_map(|list| pod.path(&["spec", list]));
    let all = lists.flat_map(|list| pod.items(list));
    let text = |at, field| pod.text(at, &[field]).into_owned();
    all.map(|c| (text(c, "name"), text(c, "image"))).collect()
}

/// Validates a namespace's labels. If its level becomes stricter, warns about existing pods that
/// violate the new level.
async fn check_namespace(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let (now, errors) = policy(new);
    let before = write.old.map(policy);
    let known = before.as_ref().is_some_and(|(_, old)| *old == errors);
    if !errors.is_empty() && !known {
        let name = new.text(new.root(), &["metadata", "name"]);
        return Err(Status::invalid("", "Namespace", &name, errors));
    }
    let Some((old, _)) = before.filter(|_| write.operation == Operation::Update) else {
        return Ok(());
    };
    let (is, was) = (now.enforce, old.enforce);
    if is == was || is.0 == Level::Privileged || is.1 == was.1 && is.0 <= was.0 {
        return Ok(());
    }

    offload::long_stage().await;
    let view = cx.view();
    let pods = view.resource("", "pods").namespace(write.name);
    let pods: Vec<_> = pods.collect();
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pod in pods.iter().take(MAX_CHECKED_PODS) {
        let tree = pod.tree();
        let bad = is.violations(&tree, tree.root());
        if !bad.is_empty() {
            let reasons: Vec<&str> = bad.iter().map(|(reason, _)| *reason).collect();
            let names = found.entry(reasons.join(", ")).or_default();
            names.push(pod.name().to_owned());
        }
    }
    if pods.len() > MAX_CHECKED_PODS {
        write.request.warn(format!(
            "new PodSecurity enforce level only checked against the first {MAX_CHECKED_PODS} of {} existing pods",
            pods.len()
        ));
    }
    if !found.is_empty() {
        let name = go_quote(write.name);
        let rule = go_quote(&is.text());
        write.request.warn(format!(
            "existing pods in namespace {name} violate the new PodSecurity enforce level {rule}"
        ));
    }
    let mut warnings: Vec<String> = found
        .into_iter()
        .map(|(reasons, names)| {
            let first = names.iter().min().map_or("", String::as_str);
            match names.len() {
                1 => format!("{first}: {reasons}"),
                2 => format!("{first} (and 1 other pod): {reasons}"),
                n => format!("{first} (and {} other pods): {reasons}", n - 1),
            }
        })
        .collect();
    warnings.sort();
    for warning in warnings {
        write.request.warn(warning);
    }
    Ok(())
}
