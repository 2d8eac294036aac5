//! Validates the containers of a pod.

use super::{
    field::{Errors, Field},
    name, resources, security,
    volume::{Volumes, field_reference, local_path, resource_reference},
};
use crate::status::FieldError;
use std::collections::BTreeSet;

/// The properties of a pod that the validation of its containers needs.
#[derive(Debug)]
pub(super) struct Pod {
    pub(super) volumes: Volumes,
    /// Names of its resource claims, sorted.
    pub(super) claims: Vec<String>,
    pub(super) grace_seconds: Option<i64>,
    pub(super) restart: String,
    pub(super) os: String,
    pub(super) host_users: bool,
}

const RESTART: [&str; 3] = ["Always", "Never", "OnFailure"];

pub(super) fn containers(list: &Field<'_>, pod: &Pod, errors: &mut Errors) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if list.is_empty() {
        errors.required(list, "");
        return names;
    }
    for container in list.items() {
        common(&container, pod, errors);
        let name = container.get("name");
        if !names.insert(name.text().into_owned()) {
            errors.duplicate(&name);
        }
        running(&container, pod, errors);
        restart_rules(&container, errors);
    }
    host_ports(list.items(), errors);
    names
}

pub(super) fn init_containers(
    list: &Field<'_>,
    names: &mut BTreeSet<String>,
    pod: &Pod,
    errors: &mut Errors,
) {
    for container in list.items() {
        common(&container, pod, errors);
        restart_rules(&container, errors);
        let name = container.get("name");
        if !name.is_empty() && !names.insert(name.text().into_owned()) {
            errors.duplicate(&name);
        }
        host_ports(std::iter::once(container), errors);
        let policy = container.get("restartPolicy");
        if policy.text() == "Always" {
            running(&container, pod, errors);
            continue;
        }
        for field in [
            "lifecycle",
            "livenessProbe",
            "readinessProbe",
            "startupProbe",
        ] {
            let field = container.get(field);
            if field.exists() {
                let detail = "may not be set for init containers without restartPolicy=Always";
                errors.forbidden(&field, detail);
            }
        }
        for resize in container.get("resizePolicy").items() {
            let policy = resize.get("restartPolicy");
            if policy.text() == "RestartContainer" {
                let detail = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                errors.invalid(&policy, detail);
            }
        }
    }
}

pub(super) fn ephemeral_containers(
    list: &Field<'_>,
    mut names: BTreeSet<String>,
    pod: &Pod,
    errors: &mut Errors,
) {
    let others = names.clone();
    let detail = "cannot be set for an Ephemeral Container";
    let forbidden = [
        "ports",
        "resources",
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
    ];
    for container in list.items() {
        common(&container, pod, errors);
        image_is_trimmed(&container, errors);
        let (name, target) = (container.get("name"), container.get("targetContainerName"));
        if !names.insert(name.text().into_owned()) {
            errors.duplicate(&name);
        }
        if !target.is_empty() && !others.contains(&*target.text()) {
            errors.not_found(&target);
        }
        for field in forbidden.iter().map(|f| container.get(f)) {
            if !field.is_empty() {
                errors.forbidden(&field, detail);
            }
        }
        for mount in container.get("volumeMounts").items() {
            for field in ["subPath", "subPathExpr"] {
                let field = mount.get(field);
                if !field.is_empty() {
                    errors.forbidden(&field, detail);
                }
            }
        }
    }
}

pub(super) fn image_is_trimmed(container: &Field<'_>, errors: &mut Errors) {
    let image = container.get("image");
    if image.text().trim().len() != image.text().len() {
        errors.invalid(&image, "must not have leading or trailing whitespace");
    }
}

fn common(container: &Field<'_>, pod: &Pod, errors: &mut Errors) {
    let (name, image) = (container.get("name"), container.get("image"));
    match name.is_empty() {
        true => errors.required(&name, ""),
        false => errors.faults(&name, name::label(&name.text())),
    }
    if image.is_empty() {
        errors.required(&image, "");
    }
    let policies = ["File", "FallbackToLogsOnError"];
    errors.one_of(&container.get("terminationMessagePolicy"), &policies);
    ports(&container.get("ports"), errors);
    environment(container, errors);
    mounts(container, &pod.volumes, errors);
    devices(container, &pod.volumes, errors);
    let pull = container.get("imagePullPolicy");
    errors.one_of(&pull, &["Always", "IfNotPresent", "Never"]);
    resources::requirements(&container.get("resources"), &pod.claims, errors);
    resize(&container.get("resizePolicy"), pod, errors);
    security::container(&container.get("securityContext"), pod.host_users, errors);
}

fn ports(ports: &Field<'_>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for port in ports.items() {
        let (name, number) = (port.get("name"), port.get("containerPort"));
        if !name.is_empty() {
            let faults = name::port_name(&name.text());
            let good = faults.is_empty();
            errors.faults(&name, faults);
            if good && !names.insert(name.text().into_owned()) {
                errors.duplicate(&name);
            }
        }
        match number.number().unwrap_or(0) {
            0 => errors.required(&number, ""),
            n => errors.faults(&number, name::port(n)),
        }
        let host = port.get("hostPort");
        if let Some(n) = host.number().filter(|n| *n != 0) {
            errors.faults(&host, name::port(n));
        }
        errors.one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"]);
    }
}

fn host_ports<'a>(containers: impl Iterator<Item = Field<'a>>, errors: &mut Errors) {
    let mut taken = BTreeSet::new();
    for container in containers {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            let Some(number) = host.number().filter(|n| *n != 0) else {
                continue;
            };
            let (protocol, address) = (port.get("protocol"), port.get("hostIP"));
            let key = format!("{}/{}/{number}", protocol.text(), address.text());
            if !taken.insert(key.clone()) {
                errors.push(FieldError::duplicate(host.path(), &key));
            }
        }
    }
}

const VARIABLE_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

fn environment(container: &Field<'_>, errors: &mut Errors) {
    for variable in container.get("env").items() {
        let (name, from) = (variable.get("name"), variable.get("valueFrom"));
        match name.is_empty() {
            true => errors.required(&name, ""),
            false => errors.faults(&name, name::variable(&name.text())),
        }
        if !from.exists() {
            continue;
        }
        let mut sources = 0;
        for kind in [
            "fieldRef",
            "resourceFieldRef",
            "configMapKeyRef",
            "secretKeyRef",
            "fileKeyRef",
        ] {
            let source = from.get(kind);
            if !source.exists() {
                continue;
            }
            sources += 1;
            match kind {
                "fieldRef" => field_reference(&source, &VARIABLE_FIELDS, errors),
                "resourceFieldRef" => resource_reference(&source, false, errors),
                "fileKeyRef" => {}
                _ => {
                    let (name, key) = (source.get("name"), source.get("key"));
                    errors.faults(&name, name::subdomain(&name.text()));
                    match key.is_empty() {
                        true => errors.required(&key, ""),
                        false => errors.faults(&key, name::data_key(&key.text())),
                    }
                }
            }
        }
        let detail = match sources {
            0 => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
            }
            _ if !variable.get("value").is_empty() => {
                "may not be specified when `value` is not empty"
            }
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        errors.invalid_as(&from, "", detail);
    }
    let all = container.get("envFrom");
    for from in all.items() {
        let prefix = from.get("prefix");
        if !prefix.is_empty() {
            errors.faults(&prefix, name::variable(&prefix.text()));
        }
        let sources = [from.get("configMapRef"), from.get("secretRef")];
        for source in sources.iter().filter(|s| s.exists()) {
            let name = source.get("name");
            match name.is_empty() {
                true => errors.required(&name, ""),
                false => errors.faults(&name, name::subdomain(&name.text())),
            }
        }
        let detail = match sources.iter().filter(|s| s.exists()).count() {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        errors.invalid_as(&all, "", detail);
    }
}

fn mounts(container: &Field<'_>, volumes: &Volumes, errors: &mut Errors) {
    let (mounts, devices) = (
        container.get("volumeMounts"),
        container.get("volumeDevices"),
    );
    let mut paths = BTreeSet::new();
    for mount in mounts.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        if name.is_empty() {
            errors.required(&name, "");
        }
        if !volumes.contains_key(&*name.text()) {
            errors.not_found(&name);
        }
        if path.is_empty() {
            errors.required(&path, "");
        }
        if !paths.insert(path.text().into_owned()) {
            errors.invalid(&path, "must be unique");
        }
        for device in devices.items() {
            if device.get("name").same(&name) {
                errors.invalid(&name, "must not already exist in volumeDevices");
            }
            if device.get("devicePath").same(&path) {
                errors.invalid(&path, "must not already exist as a path in volumeDevices");
            }
        }
        // These errors name the list, not the mount.
        let named = |field: &str| format!("{}.{field}", mounts.path());
        let names = [
            "subPath",
            "subPathExpr",
            "mountPropagation",
            "recursiveReadOnly",
        ]
        .map(named);
        let (sub, expression) = (mount.get("subPath"), mount.get("subPathExpr"));
        if !sub.is_empty() {
            local_path(&sub.called(&names[0]), errors);
        }
        if !expression.is_empty() {
            if !sub.is_empty() {
                let detail = "subPathExpr and subPath are mutually exclusive";
                errors.invalid(&expression, detail);
            }
            local_path(&expression.called(&names[1]), errors);
        }
        propagation(container, &mount, &names, errors);
    }
}

fn propagation(container: &Field<'_>, mount: &Field<'_>, names: &[String; 4], errors: &mut Errors) {
    let propagation = mount.get("mountPropagation").called(&names[2]);
    if propagation.exists() {
        let known = ["Bidirectional", "HostToContainer", "None"];
        if !known.contains(&&*propagation.text()) {
            errors.not_supported(&propagation, &known);
        }
        let context = container.get("securityContext");
        if propagation.text() == "Bidirectional" && !context.get("privileged").flag() {
            let detail =
                "Bidirectional mount propagation is available only to privileged containers";
            errors.forbidden(&propagation, detail);
        }
    }
    let recursive = mount.get("recursiveReadOnly").called(&names[3]);
    match &*recursive.text() {
        "" | "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if !mount.get("readOnly").flag() {
                errors.forbidden(&recursive, "may only be specified when readOnly is true");
            }
            if propagation.exists() && propagation.text() != "None" {
                let detail = "may only be specified when mountPropagation is None or not specified";
                errors.forbidden(&recursive, detail);
            }
        }
        _ => errors.not_supported(&recursive, &["Disabled", "Enabled", "IfPossible"]),
    }
}

fn devices(container: &Field<'_>, volumes: &Volumes, errors: &mut Errors) {
    let (mounts, devices) = (
        container.get("volumeMounts"),
        container.get("volumeDevices"),
    );
    let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
    for device in devices.items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        if name.is_empty() {
            errors.required(&name, "");
        } else if !names.insert(name.text().into_owned()) {
            errors.invalid(&name, "must be unique");
        }
        match volumes.get(&*name.text()) {
            None => errors.not_found(&name),
            Some(&("persistentVolumeClaim" | "ephemeral")) => {}
            Some(_) => {
                let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.invalid(&name, detail);
            }
        }
        if path.is_empty() {
            errors.required(&path, "");
        }
        if paths.contains(&*path.text()) {
            errors.invalid(&path, "must be unique");
        }
        if path.text().split('/').any(|p| p == "..") {
            errors.invalid(&path, "can not contain backsteps ('..')");
        } else {
            paths.insert(path.text().into_owned());
        }
        for mount in mounts.items() {
            if mount.get("name").same(&name) {
                errors.invalid(&name, "must not already exist in volumeMounts");
            }
            if mount.get("mountPath").same(&path) {
                errors.invalid(&path, "must not already exist as a path in volumeMounts");
            }
        }
    }
}

fn resize(policies: &Field<'_>, pod: &Pod, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        let (resource, restart) = (policy.get("resourceName"), policy.get("restartPolicy"));
        if !seen.insert(resource.text().into_owned()) {
            errors.push(FieldError::duplicate(policy.path(), resource.shown()));
        }
        let rows = [
            (&resource, ["cpu", "memory"]),
            (&restart, ["NotRequired", "RestartContainer"]),
        ];
        for (value, known) in rows {
            if value.is_empty() {
                errors.required(policies, "");
            } else if !known.contains(&&*value.text()) {
                errors.push(FieldError::not_supported(
                    policies.path(),
                    value.shown(),
                    &known,
                ));
            }
        }
        if pod.restart == "Never" && restart.text() != "NotRequired" {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errors.invalid_as(policies, restart.shown(), detail);
        }
    }
}

fn restart_rules(container: &Field<'_>, errors: &mut Errors) {
    let (policy, rules) = (
        container.get("restartPolicy"),
        container.get("restartPolicyRules"),
    );
    if policy.exists() {
        if !RESTART.contains(&&*policy.text()) {
            errors.not_supported(&policy, &RESTART);
        }
    } else if !rules.is_empty() {
        errors.required(
            &policy,
            "must specify restartPolicy when restart rules are used",
        );
    }
    if rules.len() > 20 {
        errors.too_many(&rules, 20);
    }
    for rule in rules.items() {
        let (action, codes) = (rule.get("action"), rule.get("exitCodes"));
        if action.text() != "Restart" {
            errors.not_supported(&action, &["Restart"]);
        }
        if !codes.exists() {
            errors.required(&codes, "must be specified");
            continue;
        }
        let (operator, values) = (codes.get("operator"), codes.get("values"));
        if !["In", "NotIn"].contains(&&*operator.text()) {
            errors.not_supported(&operator, &["In", "NotIn"]);
        }
        if values.len() > 255 {
            errors.too_many(&values, 255);
        }
    }
}

/// Validates the hooks and probes of a long-running container.
fn running(container: &Field<'_>, pod: &Pod, errors: &mut Errors) {
    let lifecycle = container.get("lifecycle");
    for hook in ["postStart", "preStop"] {
        let hook = lifecycle.get(hook);
        if hook.exists() {
            handler(&hook, pod, errors);
        }
    }
    let signal = lifecycle.get("stopSignal");
    if signal.exists() && pod.os.is_empty() {
        errors.forbidden(
            &signal,
            "may not be set for containers with empty `spec.os.name`",
        );
    }
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = container.get(kind);
        if !probe.exists() {
            continue;
        }
        handler(&probe, pod, errors);
        let times = [
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ];
        for field in times {
            errors.not_negative(&probe.get(field));
        }
        let grace = probe.get("terminationGracePeriodSeconds");
        if grace.number().is_some_and(|g| g <= 0) {
            errors.invalid(&grace, "must be greater than 0");
        }
        if kind == "readinessProbe" {
            if grace.exists() {
                errors.invalid(&grace, "must not be set for readinessProbes");
            }
            continue;
        }
        let successes = probe.get("successThreshold");
        if successes.number() != Some(1) {
            errors.invalid(&successes, "must be 1");
        }
    }
}

fn handler(holder: &Field<'_>, pod: &Pod, errors: &mut Errors) {
    let mut found = false;
    for kind in ["exec", "httpGet", "tcpSocket", "grpc", "sleep"] {
        let action = holder.get(kind);
        if !action.exists() {
            continue;
        }
        if found {
            errors.forbidden(&action, "may not specify more than 1 handler type");
            continue;
        }
        found = true;
        match kind {
            "exec" => {
                let command = action.get("command");
                if command.is_empty() {
                    errors.required(&command, "");
                }
            }
            "httpGet" => {
                let (path, scheme) = (action.get("path"), action.get("scheme"));
                if path.is_empty() {
                    errors.required(&path, "");
                }
                port_or_name(&action.get("port"), errors);
                if !["HTTP", "HTTPS"].contains(&&*scheme.text()) {
                    errors.not_supported(&scheme, &["HTTP", "HTTPS"]);
                }
                let headers = action.get("httpHeaders");
                for header in headers.items() {
                    let name = header.get("name").text().into_owned();
                    errors.faults_of(&headers, &name, name::header(&name));
                }
            }
            "sleep" => {
                let seconds = action.get("seconds");
                let Some(grace) = pod.grace_seconds else {
                    continue;
                };
                let asked = seconds.number().unwrap_or(0);
                if asked < 0 || asked > grace {
                    let detail = format!(
                        "must be non-negative and less than terminationGracePeriodSeconds ({grace})"
                    );
                    errors.invalid_as(&action, asked, detail);
                }
            }
            _ => port_or_name(&action.get("port"), errors),
        }
    }
    if !found {
        errors.required(holder, "must specify a handler type");
    }
}

/// Validates an `IntOrString` that is a port number or name.
pub(super) fn port_or_name(port: &Field<'_>, errors: &mut Errors) {
    match port.number() {
        Some(number) => errors.faults(port, name::port(number)),
        None => errors.faults(port, name::port_name(&port.text())),
    }
}
