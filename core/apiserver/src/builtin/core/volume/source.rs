//! The storage systems that both a PersistentVolume and a pod's volume can name.
//!
//! Source: `validateVolumeSource` in `pkg/apis/core/validation/validation.go`.

use crate::validation::{Errors, Field, name};

/// The systems with their required fields. Of several in one volume, the first in this order counts.
pub(super) const SYSTEMS: [(&str, &[&str]); 22] = [
    ("hostPath", &["path"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("nfs", &["server", "path"]),
    ("rbd", &["monitors", "image"]),
    ("quobyte", &["registry", "volume"]),
    ("cephfs", &["monitors"]),
    ("iscsi", &["targetPortal"]),
    ("cinder", &["volumeID"]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &["path"]),
    ("storageos", &[]),
    ("csi", &[]),
];
const HOST_PATH_TYPES: [&str; 8] = [
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const MAX_DRIVER_BYTES: usize = 63;
const MAX_TENANT_BYTES: usize = 64;

/// Validates the fields of one source. `is_persistent` is false in a pod.
pub(crate) fn storage_system(
    system: &str,
    source: &Field<'_>,
    is_persistent: bool,
    errors: &mut Errors,
) {
    let Some((_, required)) = SYSTEMS.iter().find(|(name, _)| *name == system) else {
        return errors.forbidden(source, "is not a known type of volume");
    };
    for field in *required {
        errors.require(&source.get(field));
    }
    let path = source.get("path");
    match system {
        "hostPath" | "local" if !path.is_empty() => {
            no_backsteps(&path, errors);
            errors.optional_one_of(&source.get("type"), &HOST_PATH_TYPES);
        }
        "nfs" if !path.text().starts_with('/') => errors.invalid(&path, "must start with a slash"),
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            errors.between(&source.get("partition"), 0, 255);
        }
        "glusterfs" => errors.optional_format(&source.get("endpointsNamespace"), name::label),
        "azureFile" if source.get("secretNamespace").exists() => {
            errors.require(&source.get("secretNamespace"));
        }
        "azureDisk" => azure_disk(source, errors),
        "cinder" => secret(source, is_persistent, errors),
        "csi" => csi(source, is_persistent, errors),
        "fc" => fibre_channel(source, errors),
        "flexVolume" => flex_options(&source.get("options"), errors),
        "flocker" => flocker(source, errors),
        "iscsi" => iscsi(source, is_persistent, errors),
        "quobyte" => quobyte(source, errors),
        "storageos" => {
            errors.required_format(&source.get("volumeName"), name::label);
            errors.optional_format(&source.get("volumeNamespace"), name::label);
            secret(source, is_persistent, errors);
        }
        _ => {}
    }
}

pub(crate) fn no_backsteps(path: &Field<'_>, errors: &mut Errors) {
    if path.text().split('/').any(|part| part == "..") {
        errors.invalid(path, "must not contain '..'");
    }
}

/// Validates the name of a CSI or DRA driver.
pub(crate) fn csi_driver(driver: &Field<'_>, errors: &mut Errors) {
    errors.max_bytes(driver, MAX_DRIVER_BYTES);
    errors.required_format(driver, |text| name::subdomain(&text.to_lowercase()));
}

fn secret(source: &Field<'_>, needs_namespace: bool, errors: &mut Errors) {
    if let Some(secret) = source.get("secretRef").present() {
        errors.require(&secret.get("name"));
        if needs_namespace {
            errors.require(&secret.get("namespace"));
        }
    }
}

fn csi(source: &Field<'_>, is_persistent: bool, errors: &mut Errors) {
    csi_driver(&source.get("driver"), errors);
    if is_persistent {
        errors.require(&source.get("volumeHandle"));
    }
    for field in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        let Some(secret) = source.get(field).present() else {
            continue;
        };
        let name = secret.get("name");
        if is_persistent {
            errors.required_format(&name, name::subdomain);
            errors.required_format(&secret.get("namespace"), name::label);
        } else if errors.require(&name) {
            errors.format(&name.reported_at(&source.get("name")), name::subdomain);
        }
    }
}

fn azure_disk(source: &Field<'_>, errors: &mut Errors) {
    let (kind, uri) = (source.get("kind"), source.get("diskURI"));
    errors.optional_one_of(
        &source.get("cachingMode"),
        &["None", "ReadOnly", "ReadWrite"],
    );
    errors.optional_one_of(&kind, &["Dedicated", "Managed", "Shared"]);
    let prefix = if kind.is("Managed") {
        "/subscriptions/"
    } else {
        "https://"
    };
    if kind.exists() && !uri.text().starts_with(prefix) {
        errors.not_supported(&uri, &[&format!("{prefix}...")]);
    }
}

fn fibre_channel(source: &Field<'_>, errors: &mut Errors) {
    let (targets, lun) = (source.get("targetWWNs"), source.get("lun"));
    let detail = "the volume needs either `targetWWNs` or `wwids`";
    match (targets.is_empty(), source.get("wwids").is_empty()) {
        (true, true) => errors.required(&targets, detail),
        (false, false) => errors.invalid(&targets, detail),
        _ => {}
    }
    if !targets.is_empty() && errors.require(&lun) {
        errors.between(&lun, 0, 255);
    }
}

fn flex_options(options: &Field<'_>, errors: &mut Errors) {
    for (key, value) in options.entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            errors.invalid_as(&value, key, "has a reserved domain");
        }
    }
}

fn flocker(source: &Field<'_>, errors: &mut Errors) {
    let name = source.get("datasetName");
    let detail = "must have either `datasetName` or `datasetUUID`";
    match (name.is_empty(), source.get("datasetUUID").is_empty()) {
        (true, true) => errors.required(source, detail),
        (false, false) => errors.invalid(source, detail),
        _ => {}
    }
    if name.text().contains('/') {
        errors.invalid(&name, "must not contain a slash");
    }
}

fn iscsi(source: &Field<'_>, is_persistent: bool, errors: &mut Errors) {
    errors.required_format(&source.get("iqn"), iscsi_name);
    errors.optional_format(&source.get_as("initiatorName", "initiatorname"), iscsi_name);
    errors.between(&source.get("lun"), 0, 255);
    let uses_chap = source.get("chapAuthDiscovery").flag() || source.get("chapAuthSession").flag();
    if uses_chap && !source.get("secretRef").exists() {
        errors.required(&source.get("secretRef"), "CHAP needs it");
    }
    if is_persistent {
        secret(source, false, errors);
    }
}

fn iscsi_name(text: &str) -> name::Faults {
    let is_identifier = |rest: &str, length: usize| {
        rest.len() == length + 1
            && rest
                .bytes()
                .skip(1)
                .all(|byte| byte.is_ascii_alphanumeric())
    };
    let is_qualified = |rest: &str| {
        let (date, rest) = rest.split_at_checked(9)?;
        let (authority, target) = rest.split_once(':')?;
        Some(
            date.replace(|c: char| c.is_ascii_digit(), "0") == ".0000-00."
                && !authority.is_empty()
                && authority
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-.".contains(c))
                && !target.is_empty()
                && !target.contains(|c: char| c.is_ascii_whitespace() || ",;*&$|".contains(c)),
        )
    };
    let is_valid = match text.split_at_checked(3) {
        Some(("iqn", rest)) => is_qualified(rest) == Some(true),
        Some(("eui", rest)) => is_identifier(rest, 16),
        Some(("naa", rest)) => is_identifier(rest, 32),
        _ => false,
    };
    Vec::from_iter((!is_valid).then(|| "must be an iSCSI name of the type iqn, eui or naa".into()))
}

fn quobyte(source: &Field<'_>, errors: &mut Errors) {
    let (registry, tenant) = (source.get("registry"), source.get("tenant"));
    if registry.is_empty() {
        return;
    }
    if tenant.text().len() > MAX_TENANT_BYTES {
        return errors.required(
            &tenant,
            &format!("must have at most {MAX_TENANT_BYTES} bytes"),
        );
    }
    for address in registry.text().split(',') {
        let is_host = |host: &str| {
            host.starts_with('[') && host.ends_with(']') || !host.contains([':', '[', ']'])
        };
        if !address
            .rsplit_once(':')
            .is_some_and(|(host, _)| is_host(host))
        {
            errors.invalid_as(&registry, address, "must be HOST:PORT");
        }
    }
}
