//! Validates regular, init and ephemeral containers.
//!
//! Source: `validateContainerCommon` in `pkg/apis/core/validation/validation.go`.

use super::{environment, mounts, probe, requirements, security, spec::Scope};
use crate::validation::{Errors, Field, Seen, name};

pub(crate) const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
pub(super) const PULL_POLICIES: [&str; 3] = ["Always", "IfNotPresent", "Never"];
const HOOKS: [&str; 4] = [
    "lifecycle",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
];
const MAX_RESTART_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

pub(super) fn validate_all(scope: &Scope<'_>, errors: &mut Errors) {
    let [regular, init, ephemeral] =
        ["containers", "initContainers", "ephemeralContainers"].map(|list| scope.spec.get(list));
    let (mut names, mut ephemeral_names, mut taken) = (Seen::new(), Seen::new(), Seen::new());
    errors.require(&regular);
    for container in regular.items() {
        common(&container, scope, errors);
        if !names.insert(container.peek("name").text()) {
            errors.duplicate(&container.get("name"));
        }
        probe::validate(&container, &scope.spec, errors);
        restart_policy(&container, errors);
        host_ports(&container, &mut taken, errors);
    }
    for container in init.items() {
        init_container(&container, scope, errors);
        let name = container.peek("name").text();
        if names.contains(&name) {
            errors.duplicate(&container.get("name"));
        } else if !name.is_empty() {
            names.insert(name);
        }
        // Init containers run one at a time. Kubernetes reports each as the first.
        let first = init.items().next().unwrap_or(container);
        host_ports(&container.reported_at(&first), &mut Seen::new(), errors);
    }
    for container in ephemeral.items() {
        ephemeral_container(&container, scope, errors);
        let name = container.peek("name").text();
        let target = container.get("targetContainerName");
        if names.contains(&name) || !ephemeral_names.insert(name) {
            errors.duplicate(&container.get("name"));
        }
        if !target.is_empty() && !names.contains(&target.text()) {
            errors.not_found(&target);
        }
    }
}

pub(super) fn is_sidecar(init_container: &Field<'_>) -> bool {
    let (tree, at) = init_container.position();
    at.is_some_and(|at| luthier_object::kinds::is_sidecar(tree, at))
}

fn init_container(container: &Field<'_>, scope: &Scope<'_>, errors: &mut Errors) {
    common(container, scope, errors);
    if container.get("restartPolicy").exists() {
        restart_policy(container, errors);
    } else {
        rules_need_policy(container, errors);
    }
    if is_sidecar(container) {
        return probe::validate(container, &scope.spec, errors);
    }
    let detail = "an init container needs `restartPolicy: Always` for this";
    for hook in HOOKS {
        errors.forbid(&container.get(hook), detail);
    }
    for policy in container.get("resizePolicy").items() {
        if policy.get("restartPolicy").is("RestartContainer") {
            errors.invalid(&policy.get("restartPolicy"), detail);
        }
    }
}

fn ephemeral_container(container: &Field<'_>, scope: &Scope<'_>, errors: &mut Errors) {
    common(container, scope, errors);
    if !scope.is_pod {
        trimmed_image(container, errors);
    }
    let detail = "not available in an ephemeral container";
    for field in [
        "ports",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
    ]
    .into_iter()
    .chain(HOOKS)
    {
        errors.forbid(&container.get(field), detail);
    }
    if !container.get("resources").is_empty() {
        errors.forbidden(&container.get("resources"), detail);
    }
    for mount in container.get("volumeMounts").items() {
        errors.forbid(&mount.get("subPath"), detail);
        errors.forbid(&mount.get("subPathExpr"), detail);
    }
}

fn common(container: &Field<'_>, scope: &Scope<'_>, errors: &mut Errors) {
    errors.required_format(&container.get("name"), name::label);
    errors.require(&container.get("image"));
    if scope.is_pod {
        trimmed_image(container, errors);
    }
    errors.one_of(
        &container.get("terminationMessagePolicy"),
        &["File", "FallbackToLogsOnError"],
    );
    ports(&container.get("ports"), errors);
    environment::validate(container, &scope.volumes, errors);
    mounts::validate(container, &scope.volumes, errors);
    errors.one_of(&container.get("imagePullPolicy"), &PULL_POLICIES);
    requirements::of_container(&container.get("resources"), scope, errors);
    resize_policies(&container.get("resizePolicy"), &scope.spec, errors);
    if let Some(context) = container.get("securityContext").present() {
        security::of_container(&context, &scope.spec, errors);
    }
}

pub(super) fn trimmed_image(container: &Field<'_>, errors: &mut Errors) {
    let image = container.get("image");
    if !image.is(image.text().trim()) {
        errors.invalid(&image, "must not start or end with white space");
    }
}

fn ports(ports: &Field<'_>, errors: &mut Errors) {
    let mut names = Seen::new();
    for port in ports.items() {
        if let Some(name) = port.get("name").present() {
            let faults = name::port_name(&name.text());
            if faults.is_empty() && !names.insert(port.peek("name").text()) {
                errors.duplicate(&name);
            }
            errors.faults(&name, faults);
        }
        let (own, host) = (port.get("containerPort"), port.get("hostPort"));
        if own.int() == 0 {
            errors.required(&own, "");
        }
        for number in [own, host].iter().filter(|number| number.int() != 0) {
            errors.faults(number, name::port(number.int()));
        }
        errors.one_of(&port.get("protocol"), &PROTOCOLS);
    }
}

fn host_ports(container: &Field<'_>, taken: &mut Seen<String>, errors: &mut Errors) {
    for port in container.get("ports").items() {
        let host = port.get("hostPort");
        if host.int() != 0
            && !taken.insert(format!(
                "{}/{}/{}",
                port.get("protocol").text(),
                port.get("hostIP").text(),
                host.int()
            ))
        {
            errors.duplicate(&host);
        }
    }
}

fn resize_policies(policies: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let mut resources = Seen::new();
    for policy in policies.items() {
        let [resource, restart] =
            ["resourceName", "restartPolicy"].map(|field| policy.peek(field).reported_at(policies));
        if !resources.insert(resource.text()) {
            errors.duplicate(&resource.reported_at(&policy));
        }
        errors.one_of(&resource, &["cpu", "memory"]);
        errors.one_of(&restart, &["NotRequired", "RestartContainer"]);
        if spec.get("restartPolicy").is("Never") && !restart.is("NotRequired") {
            errors.invalid(&restart, "must be NotRequired in a pod that never restarts");
        }
    }
}

fn rules_need_policy(container: &Field<'_>, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    if !policy.exists() && !container.get("restartPolicyRules").is_empty() {
        errors.required(&policy, "restartPolicyRules need a policy to fall back to");
    }
}

fn restart_policy(container: &Field<'_>, errors: &mut Errors) {
    rules_need_policy(container, errors);
    errors.optional_one_of(
        &container.get("restartPolicy"),
        &["Always", "Never", "OnFailure"],
    );
    let rules = container.get("restartPolicyRules");
    errors.max_items(&rules, MAX_RESTART_RULES);
    for rule in rules.items() {
        errors.supported(&rule.get("action"), &["Restart", "RestartAllContainers"]);
        let codes = rule.get("exitCodes");
        if codes.exists() {
            errors.supported(&codes.get("operator"), &["In", "NotIn"]);
        } else {
            errors.required(&codes, "");
        }
        errors.max_items(&codes.get("values"), MAX_EXIT_CODES);
    }
}
