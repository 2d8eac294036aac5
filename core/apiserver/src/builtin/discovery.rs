//! The group `discovery.k8s.io`: EndpointSlice.
//!
//! Sources: `pkg/apis/discovery/validation/validation.go` and
//! `pkg/registry/discovery/endpointslice/strategy.go`.

use super::core::{Settings, is_own_endpoints};
use crate::{
    builtin::{
        empty::null_if_empty,
        gated::{drop_gated, raise_generation},
        rules::is_changed,
    },
    extend::{Context, Extensions, Resource, Strategy, is_changed_outside},
    loopback::LoopbackPolicy,
    request::Write,
    storage::Claims,
    tables::{Column, Row, with_more},
    validation::{Errors, Field, address, name},
};
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};
use std::collections::BTreeSet;

const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;
const MAX_HINTS: usize = 8;

pub(super) fn install(extensions: &mut Extensions, settings: &Settings) {
    extensions.add_builtin("discovery.k8s.io", "endpointslices", &|kind| {
        let loopback = settings.loopback.clone();
        Resource::stored(kind, EndpointSlices { loopback }).with_columns(COLUMNS)
    });
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("AddressType", |row| row.text("addressType"))
        .like("discovery.v1.EndpointSlice.addressType"),
    Column::string("Ports", ports).like("discovery.v1.EndpointSlice.ports"),
    Column::string("Endpoints", addresses).like("discovery.v1.EndpointSlice.endpoints"),
    Column::AGE,
];

fn ports(row: Row<'_>) -> String {
    let ports = row.items("ports").into_iter();
    let ports = Vec::from_iter(ports.map(|port| port.or("port", &port.text("name"))));
    with_more(if ports == [""] { &[] } else { &ports }, "<unset>")
}

fn addresses(row: Row<'_>) -> String {
    let endpoints = row.items("endpoints").into_iter();
    let all = Vec::from_iter(endpoints.flat_map(|endpoint| endpoint.each("addresses", "")));
    with_more(&all, "<unset>")
}

struct EndpointSlices {
    loopback: LoopbackPolicy,
}

impl Strategy for EndpointSlices {
    /// Drops `deprecatedTopology`, which version 1 cannot write.
    fn prepare(
        &self,
        _: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        _: &mut Claims,
    ) -> Result<()> {
        if is_changed(
            &Field::root(new),
            write.old.map(Field::root).as_ref(),
            "endpoints",
        ) {
            raise_generation(new, write.old, "endpoints");
            drop_gated(new, None, "endpoints.*", &["deprecatedTopology"]);
        }
        null_if_empty(new, write.old, "endpoints");
        null_if_empty(new, write.old, "ports");
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let (new, old) = (Field::root(new), write.old.map(Field::root));
        let mut errors = Errors::default();
        let (family, endpoints) = (new.get("addressType"), new.get("endpoints"));
        errors.one_of(&family, &["FQDN", "IPv4", "IPv6"]);
        errors.immutable(&new, old.as_ref(), &["addressType"]);
        validate_ports(&new.get("ports"), &mut errors);
        if is_changed(&new, old.as_ref(), "endpoints") {
            let allows_loopback = self.loopback.is_allowed() || is_own_endpoints(write);
            for endpoint in errors.bounded(&endpoints, MAX_ENDPOINTS) {
                validate_addresses(
                    &endpoint.get("addresses"),
                    &family.text(),
                    allows_loopback,
                    &mut errors,
                );
                validate_endpoint(&endpoint, &mut errors);
            }
        }
        errors.0
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        let is_deprecated = write.old.is_none() && new.text(new.root(), &["addressType"]) == "FQDN";
        let mut warnings =
            Vec::from_iter(is_deprecated.then(|| "addressType: FQDN is deprecated".into()));
        for endpoint in Field::root(new).get("endpoints").items() {
            for item in endpoint.get("addresses").items() {
                address::address_warnings(&item, &mut warnings);
            }
        }
        warnings
    }

    fn is_new_generation(&self, kind: &Kind, new: &Tree, old: &Tree) -> bool {
        is_changed_outside(kind, new, old)
            || is_changed(
                &Field::root(new),
                Some(&Field::root(old)),
                "metadata.labels",
            )
    }
}

fn validate_ports(ports: &Field<'_>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for port in errors.bounded(ports, MAX_PORTS) {
        if !port.get("name").is_empty() {
            errors.format(&port.get("name"), name::label);
        }
        errors.unique(&port.get("name"), &mut names);
        errors.optional_one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"]);
        errors.optional_format(&port.get("appProtocol"), name::qualified);
    }
}

fn validate_addresses(list: &Field<'_>, family: &str, allows_loopback: bool, errors: &mut Errors) {
    errors.require(list);
    errors.max_items(list, MAX_ADDRESSES);
    for item in list.items() {
        let count = errors.0.len();
        match family {
            "IPv4" => _ = address::address(&item, errors),
            "IPv6" => address::canonical_address(&item, errors),
            "FQDN" => errors.required_format(&item, qualified_domain),
            _ => return,
        }
        if family != "FQDN" && errors.0.len() == count {
            if item.text().contains(':') != (family == "IPv6") {
                errors.invalid_as(list, item.text(), format!("must be an {family} address"));
            }
            address::reachable(&item, allows_loopback, errors);
        }
    }
}

fn qualified_domain(text: &str) -> name::Faults {
    let domain = text.strip_suffix('.').unwrap_or(text);
    if name::is_subdomain(domain) && domain.contains('.') && domain.split('.').all(name::is_label) {
        name::Faults::new()
    } else {
        vec!["must be a domain of two or more DNS labels".into()]
    }
}

fn validate_endpoint(endpoint: &Field<'_>, errors: &mut Errors) {
    errors.optional_format(&endpoint.get("nodeName"), name::subdomain);
    errors.optional_format(&endpoint.get("hostname"), name::label);
    let lists = ["hints.forZones", "hints.forNodes"].into_iter();
    for (path, rule) in lists.zip([name::label_value, name::subdomain]) {
        let hints = endpoint.dig(path);
        let mut names = BTreeSet::new();
        if hints.len() > MAX_HINTS {
            return errors.too_many(&hints, MAX_HINTS);
        }
        for hint in hints.items() {
            errors.unique(&hint.get("name"), &mut names);
            errors.format(&hint.get("name"), rule);
        }
    }
}
