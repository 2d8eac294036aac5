//! Ingress.
//!
//! Sources: `pkg/apis/networking/validation/validation.go` and
//! `pkg/registry/networking/ingress/strategy.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::{Column, Row},
    validation::{Errors, Field, address, name, reference},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const MAX_LISTED_HOSTS: usize = 3;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(validate_status).with_warnings(status_warnings);
    Rules::new(validate)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(status)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Class", |row| row.or("spec.ingressClassName", "<none>"))
        .about("The name of the IngressClass."),
    Column::string("Hosts", hosts).about("The hosts in the rules."),
    Column::string("Address", |row| row.load_balancers().join(","))
        .about("The addresses of the load balancer."),
    Column::string("Ports", |row| match row.count("spec.tls") {
        0 => "80".into(),
        _ => "80, 443".into(),
    })
    .about("The open ports."),
    Column::AGE,
];

fn hosts(row: Row<'_>) -> String {
    let all = row.each("spec.rules", "host");
    let mut rest = all.iter().map(String::as_str);
    let listed = Vec::from_iter(
        rest.by_ref()
            .filter(|host| !host.is_empty())
            .take(MAX_LISTED_HOSTS),
    )
    .join(",");
    match rest.next() {
        Some(_) => format!("{listed} + {} more...", all.len() - MAX_LISTED_HOSTS),
        None if listed.is_empty() => "*".into(),
        None => listed,
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let (default, rules) = (spec.get("defaultBackend"), spec.get("rules"));
    if default.exists() {
        validate_backend(&default, errors);
    } else if rules.is_empty() {
        errors.invalid(&spec, "must have `defaultBackend` or `rules`");
    }
    for rule in rules.items() {
        reject_address(&rule.get("host"), errors);
        errors.optional_format(&rule.get("host"), host_pattern);
        let paths = rule.dig("http.paths");
        if rule.get("http").exists() {
            errors.require(&paths);
        }
        for path in paths.items() {
            validate_path(&path, errors);
        }
    }
    for tls in spec.get("tls").items() {
        for host in tls.get("hosts").items() {
            errors.format(&host, host_pattern);
        }
        errors.optional_format(&tls.get("secretName"), name::subdomain);
    }
    let class = spec.get("ingressClassName");
    errors.optional_format(&class, name::subdomain);
    let annotations = new.dig("metadata.annotations").called("annotations");
    let annotation = annotations.get(CLASS_ANNOTATION);
    if old.is_none() && annotation.exists() && class.exists() && !annotation.same(&class) {
        errors.invalid(&annotation, "must equal `spec.ingressClassName`");
    }
}

fn host_pattern(host: &str) -> name::Faults {
    if host.contains('*') {
        name::wildcard_subdomain(host)
    } else {
        name::subdomain(host)
    }
}

fn reject_address(host: &Field<'_>, errors: &mut Errors) {
    if address::parse(&host.text()).is_some() {
        errors.invalid(host, "is an IP address; expected a DNS name");
    }
}

fn validate_path(entry: &Field<'_>, errors: &mut Errors) {
    let (kind, path) = (entry.get("pathType"), entry.get("path"));
    if !kind.exists() {
        return errors.required(&kind, "");
    }
    errors.optional_one_of(&kind, &["Exact", "ImplementationSpecific", "Prefix"]);
    let text = path.text();
    let is_literal = matches!(&*kind.text(), "Exact" | "Prefix");
    let is_pattern = kind.text() == "ImplementationSpecific" && !text.is_empty();
    if (is_literal || is_pattern) && !text.starts_with('/') {
        errors.invalid(&path, "must start with a slash");
    }
    if is_literal {
        let inner = ["//", "/./", "/../", "%2f", "%2F"]
            .into_iter()
            .filter(|part| text.contains(part));
        let last = ["/..", "/."]
            .into_iter()
            .filter(|part| text.ends_with(part));
        for part in inner.chain(last) {
            errors.invalid(
                &path,
                format!("must be a normalized path, without {part:?}"),
            );
        }
    }
    validate_backend(&entry.get("backend"), errors);
}

fn validate_backend(backend: &Field<'_>, errors: &mut Errors) {
    let (resource, service) = (backend.get("resource"), backend.get("service"));
    if resource.exists() == service.exists() {
        return errors.invalid(backend, "must have either `resource` or `service`");
    }
    if resource.exists() {
        return reference::object(&resource, errors);
    }
    errors.required_format(&service.get("name"), name::label);
    let (name, number) = (service.dig("port.name"), service.dig("port.number"));
    match (name.is_empty(), number.int()) {
        (false, 0) => errors.format(&name, name::port_name),
        (false, _) => errors.invalid(backend, "must not have both a port name and a port number"),
        (true, 0) => errors.required(backend, "must have a port name or a port number"),
        (true, port) => errors.faults(&number, name::port(port)),
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if old.is_none()
        && new
            .dig("metadata.annotations")
            .get(CLASS_ANNOTATION)
            .exists()
        && !new.dig("spec.ingressClassName").exists()
    {
        warnings.push(format!(
            "metadata.annotations[{CLASS_ANNOTATION}]: deprecated; set spec.ingressClassName"
        ));
    }
}

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    for point in new.dig("status.loadBalancer.ingress").items() {
        let (ip, host) = (point.get("ip"), point.get("hostname"));
        if !ip.is_empty() {
            address::address(&ip, errors);
        }
        errors.optional_format(&host, name::subdomain);
        reject_address(&host, errors);
    }
}

fn status_warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    for point in new.dig("status.loadBalancer.ingress").items() {
        address::address_warnings(&point.get("ip"), warnings);
    }
}
