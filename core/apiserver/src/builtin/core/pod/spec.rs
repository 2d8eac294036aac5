//! Validates a `PodSpec`.
//!
//! Source: `ValidatePodSpec` in `pkg/apis/core/validation/validation.go`.

use super::{
    WHOLE_OBJECT, annotations, container, each_container, placement, requirements, security,
    volumes::{self, Volumes},
    windows,
};
use crate::validation::{Errors, Field, Seen, address, metadata, name};
use std::borrow::Cow;

const MAX_NAME_SERVERS: usize = 3;
const MAX_SEARCH_DOMAINS: usize = 32;
const MAX_SEARCH_LIST_BYTES: usize = 2048;
const MAX_HOSTNAME_BYTES: usize = 64;

/// The parts of a pod that its containers refer to.
pub(super) struct Scope<'a> {
    pub(super) spec: Field<'a>,
    /// False in a template.
    pub(super) is_pod: bool,
    pub(super) volumes: Volumes<'a>,
    pub(super) claims: Seen<Cow<'a, str>>,
}

/// Validates the spec of a pod with this `metadata`, or of a template without. `old` is the stored
/// pod or template.
pub(super) fn validate(
    spec: &Field<'_>,
    metadata: Option<&Field<'_>>,
    old: Option<&Field<'_>>,
    errors: &mut Errors,
) {
    let (volume_list, claims) = (spec.get("volumes"), spec.get("resourceClaims"));
    let scope = Scope {
        spec: *spec,
        is_pod: metadata.is_some(),
        volumes: volumes::validate(&volume_list, metadata, errors),
        claims: Seen::of(claims, "name"),
    };
    resource_claims(&claims, metadata, errors);
    container::validate_all(&scope, errors);
    requirements::of_pod(&scope, errors);
    errors.require(&spec.get("terminationGracePeriodSeconds"));
    errors.one_of(
        &spec.get("restartPolicy"),
        &["Always", "OnFailure", "Never"],
    );
    errors.one_of(
        &spec.get("dnsPolicy"),
        &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"],
    );
    dns(spec, errors);
    security::of_pod(spec, old, errors);
    windows::host_processes(spec, errors);
    // One walk over the fields that are set costs less than a search for each that could be.
    for (key, _) in spec.entries() {
        optional_field(&scope, key, errors);
    }
    if scope.is_pod && spec.get("serviceAccountName").is_empty() {
        for volume in volume_list.items() {
            for source in volume.dig("projected.sources").items() {
                errors.forbid(
                    &source.get("serviceAccountToken"),
                    "requires spec.serviceAccountName",
                );
            }
        }
    }
}

fn optional_field(scope: &Scope<'_>, key: &str, errors: &mut Errors) {
    let spec = &scope.spec;
    let Some(field) = spec.get(key).present() else {
        return;
    };
    match key {
        "activeDeadlineSeconds" => errors.between(&field, 1, i32::MAX.into()),
        "affinity" => placement::affinity(&field, errors),
        "hostAliases" => host_aliases(&field, errors),
        "hostNetwork" if field.flag() => host_network(scope, errors),
        "hostUsers" if field.is_false() => user_namespace(spec, errors),
        "hostname" | "subdomain" => errors.format(&field, name::label),
        "hostnameOverride" => hostname_override(&field, spec, errors),
        "nodeName" | "priorityClassName" | "runtimeClassName" | "serviceAccountName" => {
            errors.format(&field, name::subdomain);
        }
        "nodeSelector" => metadata::labels(&field, errors),
        "os" => windows::operating_system(spec, errors),
        "overhead" => requirements::overhead(&field, errors),
        "preemptionPolicy" => errors.one_of(&field, &["PreemptLowerPriority", "Never"]),
        "readinessGates" => field
            .items()
            .for_each(|gate| errors.format(&gate.get("conditionType"), name::qualified)),
        "schedulingGates" => placement::gates(&field, errors),
        "schedulingGroup" => errors.format(&field.get("podGroupName"), name::subdomain),
        "tolerations" => placement::tolerations(&field, errors),
        "topologySpreadConstraints" => placement::spread(&field, errors),
        _ => {}
    }
}

fn resource_claims(claims: &Field<'_>, metadata: Option<&Field<'_>>, errors: &mut Errors) {
    let mut names = Seen::new();
    let is_static = claims.exists() && metadata.is_some_and(annotations::is_mirror);
    for claim in claims.items() {
        if is_static {
            errors.forbidden(
                &claim.called(WHOLE_OBJECT),
                "a static pod cannot have resource claims",
            );
            continue;
        }
        let name = claim.get("name");
        if name.is_empty() || names.insert(claim.peek("name").text()) {
            errors.required_format(&name, name::label);
        } else {
            errors.duplicate(&name);
        }
        let (own, template) = (
            claim.get("resourceClaimName"),
            claim.get("resourceClaimTemplateName"),
        );
        if own.exists() == template.exists() {
            errors.invalid(
                &claim,
                "needs exactly one of resourceClaimName and resourceClaimTemplateName",
            );
        }
        errors.optional_format(&own, name::subdomain);
        errors.optional_format(&template, name::subdomain);
    }
}

fn dns(spec: &Field<'_>, errors: &mut Errors) {
    let config = spec.get("dnsConfig");
    let (servers, searches) = (config.get("nameservers"), config.get("searches"));
    if spec.get("dnsPolicy").is("None") && servers.is_empty() {
        let missing = if config.exists() { &servers } else { &config };
        return errors.required(missing, "dnsPolicy None needs a name server");
    }
    for (list, most) in [(servers, MAX_NAME_SERVERS), (searches, MAX_SEARCH_DOMAINS)] {
        if list.len() > most {
            errors.invalid(&list, format!("must have at most {most} items"));
        }
    }
    for server in servers.items() {
        address::address(&server, errors);
    }
    if searches.texts().join(" ").len() > MAX_SEARCH_LIST_BYTES {
        errors.invalid(
            &searches,
            format!("must fit a line of {MAX_SEARCH_LIST_BYTES} characters"),
        );
    }
    for domain in searches.items().filter(|domain| !domain.is(".")) {
        errors.format(&domain, |text| {
            name::subdomain_with_underscore(text.strip_suffix('.').unwrap_or(text))
        });
    }
    for option in config
        .get("options")
        .items()
        .filter(|option| option.get("name").is_empty())
    {
        errors.required(&option, "needs a name");
    }
}

fn host_aliases(aliases: &Field<'_>, errors: &mut Errors) {
    for alias in aliases.items() {
        address::address(&alias.get("ip"), errors);
        for host in alias.get("hostnames").items() {
            errors.format(&host, name::subdomain);
        }
    }
}

fn host_network(scope: &Scope<'_>, errors: &mut Errors) {
    for container in scope.spec.get("containers").items() {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            if (scope.is_pod || host.int() != 0) && host.int() != port.get("containerPort").int() {
                errors.invalid(&host, "must equal containerPort in a pod with hostNetwork");
            }
        }
    }
}

fn user_namespace(spec: &Field<'_>, errors: &mut Errors) {
    let detail = "cannot be combined with `hostUsers: false`";
    for field in [
        spec.get("hostNetwork"),
        spec.get_as("hostPID", "HostPID"),
        spec.get_as("hostIPC", "HostIPC"),
    ] {
        if field.flag() {
            errors.forbidden(&field, detail);
        }
    }
    each_container(spec, &mut |container| {
        errors.forbid(&container.get("volumeDevices"), detail);
    });
}

fn hostname_override(field: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    for other in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.get(other).flag() {
            errors.forbidden(field, format!("cannot be combined with {other}"));
        }
    }
    errors.max_bytes(field, MAX_HOSTNAME_BYTES);
    errors.format(field, name::subdomain);
}
