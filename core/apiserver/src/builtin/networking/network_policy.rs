//! NetworkPolicy.
//!
//! Sources: `pkg/apis/networking/validation/validation.go` and
//! `pkg/registry/networking/networkpolicy/strategy.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, address, name, selector},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

/// The lists of rules, each with its field of peers.
const DIRECTIONS: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Pod-Selector", |row| row.selector("spec.podSelector"))
        .like("networking.v1.NetworkPolicySpec.podSelector"),
    Column::AGE,
];

fn validate(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    selector::label_selector(&spec.get("podSelector"), errors);
    for (direction, peers) in DIRECTIONS {
        for rule in spec.get(direction).items() {
            for port in rule.get("ports").items() {
                validate_port(&port, errors);
            }
            for peer in rule.get(peers).items() {
                validate_peer(&peer, errors);
            }
        }
    }
    let types = spec.get("policyTypes");
    if types.len() > DIRECTIONS.len() {
        return errors.invalid(&types, "must have at most 2 items");
    }
    for direction in types.items() {
        errors.optional_one_of(&direction, &["Ingress", "Egress"]);
    }
}

fn validate_port(port: &Field<'_>, errors: &mut Errors) {
    errors.optional_one_of(&port.get("protocol"), &["TCP", "UDP", "SCTP"]);
    let (first, last) = (port.get("port"), port.get("endPort"));
    match first.number() {
        Some(number) => errors.faults(&first, name::port(number)),
        None => errors.optional_format(&first, name::port_name),
    }
    match (first.number(), last.number()) {
        (Some(start), Some(end)) => {
            errors.at_least(&last, start);
            errors.faults(&last, name::port(end));
        }
        (None, Some(_)) => errors.invalid(&last, "needs a number in `port`"),
        (_, None) => {}
    }
}

fn validate_peer(peer: &Field<'_>, errors: &mut Errors) {
    let (pods, namespaces) = (peer.get("podSelector"), peer.get("namespaceSelector"));
    selector::label_selector(&pods, errors);
    selector::label_selector(&namespaces, errors);
    let block = peer.get("ipBlock");
    match (block.exists(), pods.exists() || namespaces.exists()) {
        (false, false) => errors.required(peer, "must have a selector or `ipBlock`"),
        (true, true) => errors.forbidden(peer, "must not have both a selector and `ipBlock`"),
        _ => {}
    }
    if block.exists() {
        validate_block(&block, errors);
    }
}

fn validate_block(block: &Field<'_>, errors: &mut Errors) {
    let cidr = block.get("cidr");
    if cidr.is_empty() {
        return errors.required(&cidr, "");
    }
    address::range(&cidr, errors);
    let Some(whole) = address::parse_range(&cidr.text()) else {
        return;
    };
    for exception in block.get("except").items() {
        address::range(&exception, errors);
        if let Some(part) = address::parse_range(&exception.text())
            && !(whole.contains(&part) && whole.prefix_len() < part.prefix_len())
        {
            errors.invalid(&exception, "must be a smaller range within `cidr`");
        }
    }
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    for (direction, peers) in DIRECTIONS {
        for rule in new.get("spec").get(direction).items() {
            for peer in rule.get(peers).items() {
                address::range_warnings(&peer.dig("ipBlock.cidr"), warnings);
                for exception in peer.dig("ipBlock.except").items() {
                    address::range_warnings(&exception, warnings);
                }
            }
        }
    }
}
