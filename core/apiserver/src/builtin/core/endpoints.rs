//! Endpoints.
//!
//! Sources: `ValidateEndpoints` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/endpoint/strategy.go`.

use super::{
    Settings, is_own_endpoints,
    service::validation::{port_name, port_number},
};
use crate::{
    extend::{Resource, Strategy},
    loopback::LoopbackPolicy,
    request::Write,
    tables::{Column, Row},
    validation::{
        Errors, Field,
        address::{address, address_warnings, reachable},
        name,
    },
};
use luthier_object::{kinds::Kind, status::FieldError, tree::Tree};
use std::sync::Arc;

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Endpoints", addresses_cell).like("core.v1.Endpoints.subsets"),
    Column::AGE,
];

pub(super) fn resource(kind: Arc<Kind>, settings: &Settings) -> Resource {
    Resource::stored(
        kind,
        Endpoints {
            loopback: settings.loopback.clone(),
        },
    )
    .with_columns(COLUMNS)
}

struct Endpoints {
    loopback: LoopbackPolicy,
}

impl Strategy for Endpoints {
    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let (new, mut errors) = (Field::root(new), Errors::default());
        if write
            .old
            .is_none_or(|old| !Field::root(old).get("subsets").same(&new.get("subsets")))
        {
            let allows_loopback = self.loopback.is_allowed() || is_own_endpoints(write);
            validate_subsets(&new, allows_loopback, &mut errors);
        }
        errors.0
    }

    fn warnings(&self, _: &Write<'_>, new: &Tree) -> Vec<String> {
        let (new, mut all) = (Field::root(new), Vec::new());
        if new
            .peek("metadata.labels")
            .key("endpoints.kubernetes.io/managed-by")
            .is("endpoint-controller")
        {
            return all;
        }
        for subset in new.get("subsets").items() {
            for entry in subset
                .get("addresses")
                .items()
                .chain(subset.get("notReadyAddresses").items())
            {
                address_warnings(&entry.get("ip"), &mut all);
            }
        }
        all
    }
}

fn validate_subsets(object: &Field<'_>, loopback: bool, errors: &mut Errors) {
    for subset in object.get("subsets").items() {
        let (ready, other) = (subset.get("addresses"), subset.get("notReadyAddresses"));
        if ready.is_empty() && other.is_empty() {
            errors.required(&subset, "must specify `addresses` or `notReadyAddresses`");
        }
        for one in ready.items().chain(other.items()) {
            let at = one.get("ip");
            address(&at, errors);
            let host = one.get("hostname");
            if !host.is_empty() {
                errors.faults(&host, name::label(&host.text()));
            }
            let node = one.get("nodeName");
            if node.exists() {
                errors.faults(&node, name::subdomain(&node.text()));
            }
            reachable(&at, loopback, errors);
        }
        let ports = subset.get("ports");
        let needs_names = ports.len() > 1;
        for port in ports.items() {
            port_name(&port, needs_names, errors);
            port_number(&port, errors);
            let protocol = port.get("appProtocol");
            if protocol.exists() {
                errors.faults(&protocol, name::qualified(&protocol.text()));
            }
        }
    }
}

fn addresses_cell(row: Row<'_>) -> String {
    let mut shown = Vec::new();
    let mut count = 0;
    for subset in row.items("subsets") {
        let ips = subset.each("addresses", "ip");
        let ports = subset.each("ports", "port");
        count += ips.len() * ports.len().max(1);
        if ports.is_empty() {
            shown.extend(ips.iter().take(3).cloned());
        }
        for port in ports.iter().take(3) {
            shown.extend(ips.iter().take(3).map(|ip| {
                if ip.contains(':') {
                    format!("[{ip}]:{port}")
                } else {
                    format!("{ip}:{port}")
                }
            }));
        }
        shown.truncate(3);
    }
    match count - shown.len() {
        _ if row.count("subsets") == 0 => "<none>".into(),
        0 => shown.join(","),
        more => format!("{} + {more} more...", shown.join(",")),
    }
}
