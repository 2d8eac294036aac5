//! The status of a ResourceClaim.
//!
//! Source: `ValidateResourceClaimStatusUpdate` in `pkg/apis/resource/validation/validation.go`.

use super::{MAX_ITEMS, claim::Requests, class, distinct, names};
use crate::{
    builtin::{Rules, core::volume, empty::null_if_empty},
    extend::Context,
    request::Write,
    validation::{Errors, Field, condition, name, selector},
};
use luthier_object::tree::Tree;
use std::collections::BTreeSet;

pub(super) const RULES: Rules = Rules::new(validate).with_prepare(prepare);

const MAX_CONSUMERS: usize = 256;
const MAX_CONDITIONS: usize = 8;
const MAX_ADDRESSES: usize = 16;
const MAX_INTERFACE_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;

type DeviceId = [String; 4];

fn id_of(device: &Field<'_>) -> DeviceId {
    ["driver", "pool", "device", "shareID"].map(|field| device.get(field).string())
}

fn allocated(claim: &Field<'_>) -> BTreeSet<DeviceId> {
    let results = claim.dig("status.allocation.devices.results");
    results.items().map(|result| id_of(&result)).collect()
}

/// Removes the drivers' status of the devices that this write deallocates.
fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    null_if_empty(new, write.old, "status.devices.*.conditions");
    if let Some((old, list)) = write.old.zip(new.path(&["status", "devices"])) {
        let freed = &allocated(&Field::root(old)) - &allocated(&Field::root(new));
        new.retain(list, |tree, at| {
            !freed.contains(&id_of(&Field::at(tree, at, "")))
        });
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    validate_consumers(new, old, errors);
    let (allocated, mut seen) = (allocated(new), BTreeSet::new());
    for device in new.dig("status.devices").items() {
        validate_device_status(&device, errors);
        if !allocated.contains(&id_of(&device)) {
            errors.invalid(&device, "is not allocated to this claim");
        }
        if !seen.insert(id_of(&device)) {
            errors.duplicate(&device);
        }
    }
    let allocation = new.dig("status.allocation");
    if allocation.exists() {
        match old
            .map(|old| old.dig("status.allocation"))
            .filter(Field::exists)
        {
            Some(before) => errors.unchanged(&allocation, &before),
            None => validate_allocation(&allocation, &Requests::of(&new.get("spec")), errors),
        }
    }
}

fn validate_consumers(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let list = new.dig("status.reservedFor");
    for consumer in distinct(&list, MAX_CONSUMERS, Some("uid"), errors) {
        for field in ["resource", "name", "uid"] {
            errors.require(&consumer.get(field));
        }
    }
    let before = old.unwrap_or(new).dig("status.reservedFor");
    let is_added = |consumer: Field<'_>| !before.items().any(|other| other.same(&consumer));
    if !list.is_empty() && !new.dig("status.allocation").exists() {
        errors.forbidden(&list, "a claim without an allocation cannot be reserved");
    } else if new.dig("metadata.deletionTimestamp").exists() && list.items().any(is_added) {
        errors.forbidden(&list, "a terminating claim takes no new consumers");
    }
}

fn validate_allocation(allocation: &Field<'_>, requests: &Requests, errors: &mut Errors) {
    for result in errors.bounded(&allocation.dig("devices.results"), MAX_ITEMS) {
        requests.validate(&result.get("request"), errors);
        validate_id(&result, errors);
        names::validate_binding_conditions(&result, errors);
    }
    // The configurations of the claim, and those of its classes.
    for config in errors.bounded(&allocation.dig("devices.config"), 2 * MAX_ITEMS) {
        errors.one_of(&config.get("source"), &["FromClaim", "FromClass"]);
        requests.validate_list(&config.get("requests"), errors);
        class::validate_config(&config, errors);
    }
    let nodes = allocation.get("nodeSelector");
    if nodes.exists() {
        selector::node_selector(&nodes, errors);
    }
}

fn validate_id(device: &Field<'_>, errors: &mut Errors) {
    volume::csi_driver(&device.get("driver"), errors);
    names::validate_pool(&device.get("pool"), errors);
    errors.format(&device.get("device"), name::label);
    let share = device.get("shareID");
    let text = share.text();
    let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
    if share.exists() && !is_uuid {
        errors.invalid(&share, "must be a UUID in lower case, with dashes");
    }
}

fn validate_device_status(device: &Field<'_>, errors: &mut Errors) {
    validate_id(device, errors);
    let [conditions, data, network] =
        ["conditions", "data", "networkData"].map(|name| device.get(name));
    errors.max_items(&conditions, MAX_CONDITIONS);
    condition::conditions(&conditions, errors);
    if data.exists() {
        class::validate_opaque(&data, errors);
    }
    errors.max_bytes(&network.get("interfaceName"), MAX_INTERFACE_BYTES);
    errors.max_bytes(&network.get("hardwareAddress"), MAX_HARDWARE_ADDRESS_BYTES);
    for ip in distinct(&network.get("ips"), MAX_ADDRESSES, None, errors) {
        if !ip
            .text()
            .parse::<ipnet::IpNet>()
            .is_ok_and(|parsed| parsed.to_string() == ip.text())
        {
            errors.invalid(
                &ip,
                "must be an address and prefix length in canonical form, such as 10.9.8.7/24",
            );
        }
    }
}
