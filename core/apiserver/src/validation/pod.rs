//! Validates pods and pod templates.

use super::{
    address::address,
    container::{Pod, containers, ephemeral_containers, image_is_trimmed, init_containers},
    field::{Errors, Field},
    internal::{self, Value},
    metadata::{annotations, labels},
    name,
    placement::{affinity, spreading, tolerations},
    platform, profile, resources, security,
    volume::volumes,
};
use crate::status::FieldError;
use std::collections::BTreeSet;

/// Validates a new or changed Pod.
pub(super) fn pod(pod: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (pod.get("metadata"), pod.get("spec"));
    pod_annotations(&metadata.get("annotations"), &spec, errors);
    pod_spec(&spec, &metadata.get("name").text(), &[], errors);
    if spec.get("serviceAccountName").is_empty() {
        for volume in spec.get("volumes").items() {
            let projected = volume.get("projected");
            for source in projected.get("sources").items() {
                let token = source.get("serviceAccountToken");
                if token.exists() {
                    let detail = "must not be specified when serviceAccountName is not set";
                    errors.forbidden(&token, detail);
                }
            }
        }
    }
    for list in ["containers", "initContainers"] {
        for container in spec.get(list).items() {
            image_is_trimmed(&container, errors);
        }
    }
}

pub(super) fn create(object: &Field<'_>, errors: &mut Errors) {
    pod(object, errors);
    let spec = object.get("spec");
    // Not checked on updates, which cannot change these and must keep working for stored pods.
    resources::containers_fit_pod(&spec, errors);
    platform::fields(&spec, errors);
    profile::annotations_match(object, errors);
    let (debug, node) = (spec.get("ephemeralContainers"), spec.get("nodeName"));
    if !debug.is_empty() {
        errors.forbidden(&debug, "cannot be set on create");
    }
    if !node.is_empty() && !spec.get("schedulingGates").is_empty() {
        errors.forbidden(
            &node,
            "cannot be set until all schedulingGates have been cleared",
        );
    }
}

const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

fn pod_annotations(annotations: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    for (key, value) in annotations.entries() {
        let text = value.text();
        if key == "kubernetes.io/config.mirror" && spec.get("nodeName").is_empty() {
            errors.invalid(
                &value,
                "must set spec.nodeName if mirror pod annotation is set",
            );
        }
        if key == "controller.kubernetes.io/pod-deletion-cost" && text.parse::<i32>().is_err() {
            errors.invalid(&value, "must be a 32bit integer");
        }
        let of_container = key.starts_with("container.seccomp.security.alpha.kubernetes.io/");
        if key == "seccomp.security.alpha.kubernetes.io/pod" || of_container {
            let known = ["runtime/default", "docker/default", "unconfined"];
            if !known.contains(&&*text) && !text.starts_with("localhost/") {
                let path = format!("{}.{key}", annotations.path());
                errors.invalid(&value.called(&path), "must be a valid seccomp profile");
            }
        }
        if let Some(name) = key.strip_prefix(APP_ARMOR) {
            let lists = ["containers", "initContainers", "ephemeralContainers"];
            let there = lists.iter().any(|list| {
                let list = spec.get(list);
                list.items().any(|c| c.get("name").text() == name)
            });
            if !there {
                errors.invalid_as(&value, name, "container not found");
            }
            let good = ["", "runtime/default", "unconfined"].contains(&&*text)
                || text.starts_with("localhost/");
            if !good {
                let quoted = crate::status::go_quote(&text);
                errors.invalid(&value, format!("invalid AppArmor profile name: {quoted}"));
            }
        }
    }
}

/// Validates a workload's `PodTemplateSpec`.
pub(super) fn template(target: &Field<'_>, errors: &mut Errors) {
    template_with(target, &[], errors);
}

/// Validates a template whose pods also get volumes for these claims.
pub(super) fn template_with(template: &Field<'_>, claims: &[String], errors: &mut Errors) {
    let (metadata, spec) = (template.get("metadata"), template.get("spec"));
    template_metadata(template, errors);
    let path = format!("{}.annotations", template.path());
    let notes = metadata.get("annotations").called(&path);
    pod_annotations(&notes, &spec, errors);
    pod_spec(&spec, "", claims, errors);
    resources::containers_fit_pod(&spec, errors);
    platform::fields(&spec, errors);
    profile::annotations_match(template, errors);
    let debug = spec.get("ephemeralContainers");
    if !debug.is_empty() {
        errors.forbidden(&debug, "ephemeral containers not allowed in pod template");
    }
}

/// Validates a template's labels and annotations. Their paths in messages omit `metadata`.
pub(super) fn template_metadata(template: &Field<'_>, errors: &mut Errors) {
    let (metadata, path) = (template.get("metadata"), template.path());
    let here = format!("{path}.labels");
    labels(&metadata.get("labels").called(&here), errors);
    let here = format!("{path}.annotations");
    annotations(&metadata.get("annotations").called(&here), errors);
}

/// Validates a pod spec. `name` is the pod's, and is empty for a template, which may omit fields
/// that only a pod needs.
fn pod_spec(spec: &Field<'_>, name: &str, more: &[String], errors: &mut Errors) {
    let grace = spec.get("terminationGracePeriodSeconds");
    if !grace.exists() {
        errors.required(&grace, "");
    }
    let users = spec.get("hostUsers");
    let os = spec.get("os");
    let claims = spec.get("resourceClaims");
    let mut volumes = volumes(&spec.get("volumes"), name, errors);
    volumes.extend(more.iter().map(|v| (v.clone(), "persistentVolumeClaim")));
    let pod = Pod {
        volumes,
        claims: resource_claims(&claims, errors),
        grace_seconds: grace.number(),
        restart: spec.get("restartPolicy").text().into_owned(),
        os: os.get("name").text().into_owned(),
        host_users: !users.exists() || users.flag(),
    };
    let mut names = containers(&spec.get("containers"), &pod, errors);
    init_containers(&spec.get("initContainers"), &mut names, &pod, errors);
    ephemeral_containers(&spec.get("ephemeralContainers"), names, &pod, errors);
    resources::of_pod(spec, errors);
    host(spec, &pod, !name.is_empty(), errors);
    errors.one_of(
        &spec.get("restartPolicy"),
        &["Always", "OnFailure", "Never"],
    );
    let dns = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    errors.one_of(&spec.get("dnsPolicy"), &dns);
    labels(&spec.get("nodeSelector"), errors);
    security::pod(&spec.get("securityContext"), spec, errors);
    affinity(&spec.get("affinity"), errors);
    dns_config(spec, errors);
    gates(spec, errors);
    spreading(&spec.get("topologySpreadConstraints"), errors);
    let named = [
        (
            "serviceAccountName",
            name::subdomain as fn(&str) -> name::Faults,
        ),
        ("nodeName", name::subdomain),
        ("hostname", name::label),
        ("subdomain", name::label),
        ("priorityClassName", name::subdomain),
        ("runtimeClassName", name::subdomain),
    ];
    for (field, form) in named {
        let value = spec.get(field);
        if !value.is_empty() {
            errors.faults(&value, form(&value.text()));
        }
    }
    let deadline = spec.get("activeDeadlineSeconds");
    if let Some(seconds) = deadline.number() {
        errors.faults(&deadline, name::between(seconds, 1, i32::MAX.into()));
    }
    tolerations(&spec.get("tolerations"), errors);
    for alias in spec.get("hostAliases").items() {
        address(&alias.get("ip"), errors);
        for host in alias.get("hostnames").items() {
            errors.faults(&host, name::subdomain(&host.text()));
        }
    }
    let preemption = spec.get("preemptionPolicy");
    if preemption.exists() {
        errors.one_of(&preemption, &["PreemptLowerPriority", "Never"]);
    }
    if os.exists() && !["linux", "windows"].contains(&&*pod.os) {
        match pod.os.as_str() {
            "" => errors.required(&os.get("name"), ""),
            other => {
                errors.push(FieldError::not_supported(
                    os.path(),
                    other,
                    &["linux", "windows"],
                ));
            }
        }
    }
}

fn resource_claims(claims: &Field<'_>, errors: &mut Errors) -> Vec<String> {
    let mut names = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.is_empty() {
            errors.required(&name, "");
        } else if names.contains(&*name.text()) {
            errors.duplicate(&name);
        } else {
            errors.faults(&name, name::label(&name.text()));
            names.insert(name.text().into_owned());
        }
        let sources = [
            claim.get("resourceClaimName"),
            claim.get("resourceClaimTemplateName"),
        ];
        let detail = match sources.iter().filter(|s| s.exists()).count() {
            0 => "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            1 => "",
            _ => {
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"
            }
        };
        if !detail.is_empty() {
            let shown = internal::show(&claim, "core.PodResourceClaim");
            errors.invalid_as(&claim, shown, detail);
        }
        for source in sources.iter().filter(|s| s.exists()) {
            errors.faults(source, name::subdomain(&source.text()));
        }
    }
    names.into_iter().collect()
}

/// Validates the use of the host's network, PID and user namespaces.
fn host(spec: &Field<'_>, pod: &Pod, own: bool, errors: &mut Errors) {
    let network = spec.get("hostNetwork");
    if network.flag() {
        for container in spec.get("containers").items() {
            for port in container.get("ports").items() {
                let host = port.get("hostPort");
                let (on_host, inside) = (
                    host.number().unwrap_or(0),
                    port.get("containerPort").number(),
                );
                if (own || on_host != 0) && Some(on_host) != inside {
                    let detail = "must match `containerPort` when `hostNetwork` is true";
                    errors.invalid_as(&host, on_host, detail);
                }
            }
        }
    }
    if !pod.host_users {
        for (field, called) in [
            ("hostNetwork", "hostNetwork"),
            ("hostPID", "HostPID"),
            ("hostIPC", "HostIPC"),
        ] {
            if spec.get(field).flag() {
                let path = format!("{}.{called}", spec.path());
                errors.push(FieldError::forbidden(path, "when `hostUsers` is false"));
            }
        }
    }
    let name = spec.get("hostnameOverride");
    if name.exists() {
        if spec.get("setHostnameAsFQDN").flag() {
            errors.forbidden(&name, "may not be specified when setHostnameAsFQDN is true");
        }
        if network.flag() {
            errors.forbidden(&name, "may not be specified when hostNetwork is true");
        }
        if name.text().len() > 64 {
            errors.too_long(&name, 64);
        }
        errors.faults(&name, name::subdomain(&name.text()));
    }
}

fn dns_config(spec: &Field<'_>, errors: &mut Errors) {
    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    if spec.get("dnsPolicy").text() == "None" {
        if !config.exists() {
            let detail = "must provide `dnsConfig` when `dnsPolicy` is None";
            return errors.required(&config, detail);
        }
        if servers.is_empty() {
            let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            return errors.required(&servers, detail);
        }
    }
    if servers.len() > 3 {
        errors.invalid(&servers, "must not have more than 3 nameservers");
    }
    for server in servers.items() {
        address(&server, errors);
    }
    let searches = config.get("searches");
    if searches.len() > 32 {
        errors.invalid(&searches, "must not have more than 32 search paths");
    }
    if searches.texts().join(" ").len() > 2048 {
        let detail =
            "must not have more than 2048 characters (including spaces) in the search list";
        errors.invalid(&searches, detail);
    }
    for search in searches.items() {
        let text = search.text();
        if text != "." {
            let text = text.strip_suffix('.').unwrap_or(&text);
            errors.faults_of(&search, text, name::subdomain_with_underscore(text));
        }
    }
    for option in config.get("options").items() {
        if option.get("name").is_empty() {
            errors.required(&option, "must not be empty");
        }
    }
}

fn gates(spec: &Field<'_>, errors: &mut Errors) {
    for gate in spec.get("readinessGates").items() {
        let condition = gate.get("conditionType");
        errors.faults(&condition, name::qualified(&condition.text()));
    }
    let mut seen = BTreeSet::new();
    for gate in spec.get("schedulingGates").items() {
        let name = gate.get("name").text().into_owned();
        errors.faults_of(&gate, &name, name::qualified(&name));
        if !seen.insert(name.clone()) {
            errors.push(FieldError::duplicate(gate.path(), &name));
        }
    }
}

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub(super) fn update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    pod(new, errors);
    annotation_updates(new, old, errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    for list in ["containers", "initContainers"] {
        let (now, before) = (now.get(list), before.get(list));
        if now.len() != before.len() {
            return errors.forbidden(&now, "pod updates may not add or remove containers");
        }
        for container in now.items() {
            let image = container.get("image");
            if image.is_empty() {
                errors.required(&image, "");
            }
            image_is_trimmed(&container, errors);
        }
    }
    let deadlines = (
        now.get("activeDeadlineSeconds"),
        before.get("activeDeadlineSeconds"),
    );
    match (deadlines.0.number(), deadlines.1.number()) {
        (Some(new), Some(old)) if old < new => {
            let detail = "must be less than or equal to previous value";
            return errors.invalid(&deadlines.0, detail);
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            let null = crate::status::BadValue::plain("null");
            errors.invalid_as(&deadlines.0, null, detail);
        }
        _ => {}
    }
    added_tolerations(&now, &before, errors);
    let gates = before.get("schedulingGates");
    let known: BTreeSet<_> = gates
        .items()
        .map(|g| g.get("name").text().into_owned())
        .collect();
    for gate in now.get("schedulingGates").items() {
        let name = gate.get("name");
        if !known.contains(&*name.text()) {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                name.text()
            );
            errors.forbidden(&name, detail);
        }
    }
    let gated = !gates.is_empty();
    if gated {
        super::gated::placement(&now, &before, errors);
    }
    let fixed = |field: &str| {
        let (n, b) = (now.get(field), before.get(field));
        match field {
            "activeDeadlineSeconds" | "schedulingGates" | "tolerations" => true,
            // The scheduler has not seen a gated pod yet.
            "nodeSelector" if gated => true,
            "affinity" if gated => {
                let others = ["podAffinity", "podAntiAffinity"];
                others.iter().all(|f| n.get(f).same(&b.get(f)))
            }
            "terminationGracePeriodSeconds" => {
                n.same(&b) || n.number() == Some(1) && b.number().is_some_and(|b| b < 0)
            }
            "containers" | "initContainers" => n.items().zip(b.items()).all(|(n, b)| {
                let fields = n.entries().chain(b.entries());
                fields
                    .into_iter()
                    .all(|(f, _)| f == "image" || n.get(f).same(&b.get(f)))
            }),
            _ => n.same(&b),
        }
    };
    let all = now.entries().chain(before.entries());
    if !all.into_iter().all(|(field, _)| fixed(field)) {
        let difference = difference(&before, &now);
        let detail =
            format!("pod updates may not change fields other than {UPDATABLE}\n{difference}");
        errors.forbidden(&now, detail);
    }
}

/// Returns the diff of two specs, ignoring the mutable fields.
fn difference(before: &Field<'_>, now: &Field<'_>) -> String {
    let model = |spec| internal::value(spec, "core.PodSpec");
    let (mut was, mut is) = (model(before), model(now));
    for field in ["ActiveDeadlineSeconds", "SchedulingGates", "Tolerations"] {
        is.copy(field, &mut was);
    }
    for list in ["Containers", "InitContainers"] {
        if let (Some(Value::List(is)), Some(Value::List(was))) = (is.field(list), was.field(list)) {
            is.iter_mut()
                .zip(was)
                .for_each(|(is, was)| is.copy("Image", was));
        }
    }
    internal::difference(&was, &is)
}

pub(super) fn annotation_updates(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (new, old) = (new.get("metadata"), old.get("metadata"));
    let (new, old) = (new.get("annotations"), old.get("annotations"));
    let rows = [
        (APP_ARMOR, "AppArmor annotations"),
        ("kubernetes.io/config.mirror", "mirror pod annotation"),
    ];
    for (prefix, what) in rows {
        for (key, value) in old.entries().filter(|(k, _)| k.starts_with(prefix)) {
            let now = new.entries().find(|(k, _)| *k == key);
            if now.is_none_or(|(_, now)| now.text() != value.text()) {
                errors.forbidden(&value, format!("may not remove or update {what}"));
            }
        }
        for (key, value) in new.entries().filter(|(k, _)| k.starts_with(prefix)) {
            if !old.entries().any(|(k, _)| k == key) {
                errors.forbidden(&value, format!("may not add {what}"));
            }
        }
    }
}

fn added_tolerations(now: &Field<'_>, before: &Field<'_>, errors: &mut Errors) {
    let now = now.get("tolerations");
    let fields = ["key", "operator", "value", "effect"];
    let identity = |item: Field<'_>| fields.map(|field| item.get(field).text().into_owned());
    let kept: BTreeSet<_> = now.items().map(identity).collect();
    for old in before.get("tolerations").items() {
        if !kept.contains(&identity(old)) {
            let detail = "existing toleration can not be modified except its tolerationSeconds";
            return errors.forbidden(&now, detail);
        }
    }
}

pub(super) fn is_mirror(pod: &Field<'_>) -> bool {
    pod.get("metadata")
        .get("annotations")
        .get("kubernetes.io/config.mirror")
        .exists()
}

pub(super) fn update_ephemeral(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    if is_mirror(old) {
        let detail = "static pods do not support ephemeral containers";
        return errors.push(FieldError::forbidden("[]", detail));
    }
    pod(new, errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    platform::fields(&now, errors);
    let now = now.get("ephemeralContainers");
    for was in before.get("ephemeralContainers").items() {
        let name = was.get("name");
        let quoted = crate::status::go_quote(&name.text());
        match now.items().find(|is| is.get("name").same(&name)) {
            None => {
                let detail = format!("existing ephemeral containers {quoted} may not be removed\n");
                errors.forbidden(&now, detail);
            }
            Some(is) if !is.same(&was) => {
                let detail = format!("existing ephemeral containers {quoted} may not be changed\n");
                errors.forbidden(&now, detail);
            }
            Some(_) => {}
        }
    }
}
