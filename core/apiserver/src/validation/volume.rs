//! Validates the volumes of a pod.

use super::{
    claim,
    field::{Errors, Field},
    name,
    resources::amount,
};
use crate::status::FieldError;
use std::collections::{BTreeMap, BTreeSet};

const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

/// The volume sources in validation order, each with its name in the error for multiple sources (if
/// that differs) and its required fields.
const SOURCES: [(&str, &str, &[&str]); 30] = [
    ("emptyDir", "", &[]),
    ("hostPath", "", &["path"]),
    ("gitRepo", "", &["repository"]),
    ("gcePersistentDisk", "", &[]),
    ("awsElasticBlockStore", "", &["volumeID"]),
    ("secret", "", &["secretName"]),
    ("nfs", "", &["server", "path"]),
    ("iscsi", "", &["targetPortal", "iqn"]),
    ("glusterfs", "", &["endpoints", "path"]),
    ("flocker", "", &[]),
    ("persistentVolumeClaim", "", &["claimName"]),
    ("rbd", "", &["monitors", "image"]),
    ("cinder", "", &["volumeID"]),
    ("cephfs", "cephFS", &["monitors"]),
    ("quobyte", "", &["registry", "volume"]),
    ("downwardAPI", "downwarAPI", &[]),
    ("fc", "", &[]),
    ("flexVolume", "", &["driver"]),
    ("configMap", "", &["name"]),
    ("azureFile", "", &["secretName", "shareName"]),
    ("vsphereVolume", "", &["volumePath"]),
    ("photonPersistentDisk", "", &["pdID"]),
    ("portworxVolume", "", &["volumeID"]),
    ("azureDisk", "", &["diskName", "diskURI"]),
    ("storageos", "", &["volumeName"]),
    ("projected", "", &[]),
    ("scaleIO", "", &["gateway", "system", "volumeName"]),
    ("csi", "", &[]),
    ("ephemeral", "", &["volumeClaimTemplate"]),
    ("image", "", &[]),
];

/// The names of the valid volumes, with the source type of each.
pub(super) type Volumes = BTreeMap<String, &'static str>;

/// Validates a pod's volumes. `pod` is the pod's name, and is empty for a template.
pub(super) fn volumes(volumes: &Field<'_>, pod: &str, errors: &mut Errors) -> Volumes {
    let mut good = Volumes::new();
    let made: std::collections::BTreeSet<String> = volumes
        .items()
        .filter(|v| !pod.is_empty() && v.get("ephemeral").exists())
        .map(|v| format!("{pod}-{}", v.get("name").text()))
        .collect();
    for volume in volumes.items() {
        let before = errors.0.len();
        let source = source(&volume, pod, errors);
        let name = volume.get("name");
        match name.is_empty() {
            true => errors.required(&name, ""),
            false => errors.faults(&name, name::label(&name.text())),
        }
        if good.contains_key(&*name.text()) {
            errors.duplicate(&name);
        }
        if errors.0.len() == before {
            good.insert(name.text().into_owned(), source);
        }
        let claim = volume.get("persistentVolumeClaim");
        let claim = claim.get("claimName");
        if made.contains(&*claim.text()) {
            let detail = "must not reference a PVC that gets created for an ephemeral volume";
            errors.invalid(&claim, detail);
        }
    }
    good
}

fn source(volume: &Field<'_>, pod: &str, errors: &mut Errors) -> &'static str {
    let mut found = "";
    for (field, alias, required) in SOURCES {
        let source = volume.get(field);
        if !source.exists() {
            continue;
        }
        if !found.is_empty() {
            let called = if alias.is_empty() { field } else { alias };
            let path = format!("{}.{called}", volume.path());
            errors.push(FieldError::forbidden(
                path,
                "may not specify more than 1 volume type",
            ));
            continue;
        }
        found = field;
        for field in required {
            let value = source.get(field);
            if value.is_empty() {
                errors.required(&value, "");
            }
        }
        details(field, &source, volume, pod, errors);
    }
    if found.is_empty() {
        errors.required(volume, "must specify a volume type");
    }
    found
}

fn details(kind: &str, source: &Field<'_>, volume: &Field<'_>, pod: &str, errors: &mut Errors) {
    match kind {
        "emptyDir" => {
            let size = source.get("sizeLimit");
            if amount(&size).is_some_and(|a| a.nano() < 0) {
                errors.forbidden(&size, "SizeLimit field must be a valid resource quantity");
            }
        }
        "hostPath" => {
            let path = source.get("path");
            if !path.is_empty() {
                no_backsteps(&path, errors);
                let kinds = [
                    "",
                    "BlockDevice",
                    "CharDevice",
                    "Directory",
                    "DirectoryOrCreate",
                    "File",
                    "FileOrCreate",
                    "Socket",
                ];
                let kind = source.get("type");
                if !kinds.contains(&&*kind.text()) {
                    errors.not_supported(&kind, &kinds);
                }
            }
        }
        "gitRepo" => local_path(&source.get("directory"), errors),
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            if kind == "gcePersistentDisk" && source.get("pdName").is_empty() {
                let path = format!("{}.persistentDisk.pdName", volume.path());
                errors.push(FieldError::required(path, ""));
            }
            let partition = source.get("partition");
            if !(0..=255).contains(&partition.number().unwrap_or(0)) {
                errors.invalid(&partition, "must be between 1 and 255, inclusive");
            }
        }
        "secret" | "configMap" | "downwardAPI" => {
            mode(&source.get("defaultMode"), errors);
            for item in source.get("items").items() {
                match kind {
                    "downwardAPI" => downward_file(&item, source, errors),
                    _ => key_to_path(&item, errors),
                }
            }
        }
        "nfs" => {
            let path = source.get("path");
            if !path.text().starts_with('/') {
                errors.invalid(&path, "must be an absolute path");
            }
        }
        "iscsi" => {
            let unknown = "must be valid format starting with iqn, eui, or naa";
            iscsi(source, unknown, errors);
        }
        "cinder" | "storageos" => {
            let secret = source.get("secretRef");
            if secret.exists() && secret.get("name").is_empty() {
                errors.required(&secret.get("name"), "");
            }
        }
        "flocker" => {
            let (name, id) = (source.get("datasetName"), source.get("datasetUUID"));
            match (name.is_empty(), id.is_empty()) {
                (true, true) => {
                    errors.required(source, "one of datasetName and datasetUUID is required");
                }
                (false, false) => {
                    let detail = "datasetName and datasetUUID can not be specified simultaneously";
                    errors.invalid_as(source, "resource", detail);
                }
                _ => {}
            }
            if name.text().contains('/') {
                errors.invalid(&name, "must not contain '/'");
            }
        }
        "fc" => fibre_channel(source, errors),
        "flexVolume" => {
            for (key, option) in source.get("options").entries() {
                let space = key.split('/').next().unwrap_or_default().to_lowercase();
                let space = format!(".{space}");
                if space.ends_with(".kubernetes.io") || space.ends_with(".k8s.io") {
                    let detail = "kubernetes.io and k8s.io namespaces are reserved";
                    errors.invalid_as(&option, key, detail);
                }
            }
        }
        "projected" => {
            mode(&source.get("defaultMode"), errors);
            projected(source, errors);
        }
        "csi" => {
            csi_driver(&source.get("driver"), errors);
            let secret = source.get("nodePublishSecretRef");
            if secret.exists() {
                let name = secret.get("name");
                match name.is_empty() {
                    true => errors.required(&name, ""),
                    false => {
                        let faults = name::subdomain(&name.text());
                        errors.faults_of(&source.get("name"), &name.text(), faults);
                    }
                }
            }
        }
        "ephemeral" => {
            let template = source.get("volumeClaimTemplate");
            if template.exists() {
                claim::template(&template, errors);
            }
            let name = volume.get("name");
            if !pod.is_empty() && !name.is_empty() {
                let made = format!("{pod}-{}", name.text());
                for fault in name::subdomain(&made) {
                    let made = crate::status::go_quote(&made);
                    errors.invalid(&name, format!("PVC name {made}: {fault}"));
                }
            }
        }
        "image" => {
            let reference = source.get("reference");
            if !pod.is_empty() && reference.is_empty() {
                errors.required(&reference, "");
            }
            let policies = ["Always", "IfNotPresent", "Never"];
            errors.one_of(&source.get("pullPolicy"), &policies);
        }
        _ => {}
    }
}

fn mode(mode: &Field<'_>, errors: &mut Errors) {
    if mode.number().is_some_and(|m| !(0..=0o777).contains(&m)) {
        errors.invalid(mode, MODE);
    }
}

fn no_backsteps(path: &Field<'_>, errors: &mut Errors) -> bool {
    let climbs = path.text().split('/').any(|part| part == "..");
    if climbs {
        errors.invalid(path, "must not contain '..'");
    }
    climbs
}

/// Requires a relative path that does not leave its directory.
pub(super) fn local_path(path: &Field<'_>, errors: &mut Errors) {
    if path.text().starts_with('/') {
        errors.invalid(path, "must be a relative path");
    }
    no_backsteps(path, errors);
}

/// Validates like [`local_path`], and rejects the names reserved for updates of the volume.
fn file_path(path: &Field<'_>, errors: &mut Errors) {
    local_path(path, errors);
    let text = path.text();
    if text.starts_with("..") && !text.starts_with("../") && text != ".." {
        errors.invalid(path, "must not start with '..'");
    }
}

fn key_to_path(item: &Field<'_>, errors: &mut Errors) {
    let (key, path) = (item.get("key"), item.get("path"));
    for value in [&key, &path] {
        if value.is_empty() {
            errors.required(value, "");
        }
    }
    file_path(&path, errors);
    mode(&item.get("mode"), errors);
}

/// Validates a downward API file. Errors name the volume's source, not the file.
fn downward_file(file: &Field<'_>, source: &Field<'_>, errors: &mut Errors) {
    let at = source.path();
    let named = |field: &str| format!("{at}.{field}");
    let names = ["path", "fieldRef", "resourceFieldRef", "mode"].map(named);
    let [path, field, resource, file_mode] = &names;
    let path = file.get("path").called(path);
    if path.is_empty() {
        errors.required(&path, "");
    }
    file_path(&path, errors);
    let field = file.get("fieldRef").called(field);
    let resource = file.get("resourceFieldRef").called(resource);
    match (field.exists(), resource.exists()) {
        (true, both) => {
            field_reference(&field, &FILE_FIELDS, errors);
            if both {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.invalid_as(source, "resource", detail);
            }
        }
        (false, true) => resource_reference(&resource, true, errors),
        _ => errors.required(source, "one of fieldRef and resourceFieldRef is required"),
    }
    mode(&file.get("mode").called(file_mode), errors);
}

const FILE_FIELDS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];

/// Validates a reference to a pod field: one of `supported`, a label or an annotation.
pub(super) fn field_reference(reference: &Field<'_>, supported: &[&str], errors: &mut Errors) {
    let (version, path) = (reference.get("apiVersion"), reference.get("fieldPath"));
    if version.is_empty() {
        return errors.required(&version, "");
    }
    if path.is_empty() {
        return errors.required(&path, "");
    }
    let text = path.text();
    let known = [
        "metadata.annotations",
        "metadata.labels",
        "metadata.name",
        "metadata.namespace",
        "metadata.uid",
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.serviceAccountName",
        "spec.schedulerName",
        "status.phase",
        "status.hostIP",
        "status.hostIPs",
        "status.podIP",
        "status.podIPs",
        "spec.host",
    ];
    let subscript = text.strip_suffix("']").and_then(|t| t.split_once("['"));
    let unconverted = match subscript {
        _ if version.text() != "v1" => Some(format!("unsupported pod version: {}", version.text())),
        Some(("metadata.annotations" | "metadata.labels", _)) => None,
        Some(_) => Some(format!("field label does not support subscript: {text}")),
        None if known.contains(&&*text) => None,
        None => Some(format!("field label not supported: {text}")),
    };
    if let Some(why) = unconverted {
        return errors.invalid(&path, format!("error converting fieldPath: {why}"));
    }
    match subscript {
        Some(("metadata.annotations", key)) => {
            let key = key.to_lowercase();
            errors.faults_of(reference, &key, name::qualified(&key));
        }
        Some((_, key)) => errors.faults_of(reference, key, name::qualified(key)),
        None if !supported.contains(&&*text) => errors.not_supported(&path, supported),
        None => {}
    }
}

/// Validates a reference to a container's request or limit.
pub(super) fn resource_reference(reference: &Field<'_>, in_volume: bool, errors: &mut Errors) {
    let known = [
        "limits.cpu",
        "limits.ephemeral-storage",
        "limits.memory",
        "requests.cpu",
        "requests.ephemeral-storage",
        "requests.memory",
    ];
    let (container, resource) = (reference.get("containerName"), reference.get("resource"));
    let text = resource.text();
    let huge = text.starts_with("limits.hugepages-") || text.starts_with("requests.hugepages-");
    if in_volume && container.is_empty() {
        errors.required(&container, "");
    } else if text.is_empty() {
        errors.required(&resource, "");
    } else if !known.contains(&&*text) && !huge {
        errors.not_supported(&resource, &known);
    }
    let divisor = reference.get("divisor");
    let unit = divisor.text();
    let sizes = [
        "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
    ];
    let wrong = match &*text {
        _ if unit.is_empty() || unit == "0" => None,
        "limits.cpu" | "requests.cpu" => (!["1", "1m"].contains(&&*unit)).then(|| {
            "only divisor's values 1m and 1 are supported with the cpu resource".to_owned()
        }),
        _ if sizes.contains(&&*unit) => None,
        name => {
            let what = match name.split('.').nth(1).unwrap_or_default() {
                "memory" => "memory",
                "ephemeral-storage" => "local ephemeral storage",
                _ => "hugepages",
            };
            Some(format!(
                "only divisor's values {} are supported with the {what} resource",
                sizes.join(", ")
            ))
        }
    };
    if let Some(detail) = wrong {
        errors.invalid_as(&divisor, resource.shown(), detail);
    }
}

fn projected(source: &Field<'_>, errors: &mut Errors) {
    let mut paths = BTreeSet::new();
    let place = source.path();
    let mut once = |path: String, shown: &str, errors: &mut Errors| {
        if !path.is_empty() && !paths.insert(path) {
            errors.invalid_as(source, shown, "conflicting duplicate paths");
        }
    };
    for one in source.get("sources").items() {
        let mut count = 0;
        for kind in ["secret", "configMap"] {
            let part = one.get(kind);
            if !part.exists() {
                continue;
            }
            count += 1;
            let name = part.get("name");
            if name.is_empty() {
                errors.required(&name, "");
            }
            for item in part.get("items").items() {
                key_to_path(&item, errors);
                once(item.get("path").text().into_owned(), &name.text(), errors);
            }
        }
        let downward = one.get("downwardAPI");
        if downward.exists() {
            count += 1;
            for file in downward.get("items").items() {
                downward_file(&file, &downward, errors);
                let path = file.get("path").text().into_owned();
                once(path.clone(), &path, errors);
            }
        }
        let token = one.get("serviceAccountToken");
        if token.exists() {
            count += 1;
            let life = token.get("expirationSeconds");
            match life.number() {
                Some(..600) => {
                    errors.invalid(&life, "may not specify a duration less than 10 minutes");
                }
                Some(0x1_0000_0001..) => {
                    errors.invalid(&life, "may not specify a duration larger than 2^32 seconds");
                }
                _ => {}
            }
            let path = format!("{place}.path");
            let path = token.get("path").called(&path);
            match path.is_empty() {
                true => errors.required(&path, ""),
                false => file_path(&path, errors),
            }
        }
        for kind in ["clusterTrustBundle", "podCertificate"] {
            count += usize::from(one.get(kind).exists());
        }
        let bundle = one.get("clusterTrustBundle");
        if bundle.exists() {
            let (name, signer) = (bundle.get("name"), bundle.get("signerName"));
            if !name.exists() && !signer.exists() {
                errors.required(&bundle, "either name or signerName must be specified");
            }
            let path = bundle.get("path");
            if path.is_empty() {
                errors.required(&path, "");
            }
            file_path(&path, errors);
            let path = path.text().into_owned();
            once(path.clone(), &path, errors);
        }
        if count > 1 {
            errors.forbidden(&one, "may not specify more than 1 volume type per source");
        }
    }
}

/// Validates an iSCSI source. `unknown` is the error detail for a name in an unknown format.
pub(super) fn iscsi(source: &Field<'_>, unknown: &str, errors: &mut Errors) {
    let known = |text: &str| ["iqn", "eui", "naa"].iter().any(|p| text.starts_with(p));
    for (field, called) in [("iqn", "iqn"), ("initiatorName", "initiatorname")] {
        let path = format!("{}.{called}", source.path());
        let name = source.get(field).called(&path);
        let text = name.text();
        let hex = |len: usize| {
            let rest = text.get(4..).unwrap_or_default();
            rest.len() == len && rest.bytes().all(|b| b.is_ascii_alphanumeric())
        };
        let good = match text.get(..3) {
            Some("iqn") => text.starts_with("iqn.") && text.contains(':') && !text.ends_with(':'),
            Some("eui") => hex(16),
            Some("naa") => hex(32),
            _ => true,
        };
        if !text.is_empty() && !known(&text) {
            errors.invalid(&name, unknown);
        } else if !good {
            errors.invalid(&name, "must be valid format");
        }
    }
    let lun = source.get("lun");
    errors.faults(&lun, name::between(lun.number().unwrap_or(0), 0, 255));
    let chap = source.get("chapAuthDiscovery").flag() || source.get("chapAuthSession").flag();
    let secret = source.get("secretRef");
    if chap && !secret.exists() {
        errors.required(&secret, "");
    }
}

pub(super) fn fibre_channel(source: &Field<'_>, errors: &mut Errors) {
    let (targets, ids) = (source.get("targetWWNs"), source.get("wwids"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => {
            errors.required(
                &targets,
                "must specify either targetWWNs or wwids, but not both",
            );
        }
        (false, false) => {
            let detail = "targetWWNs and wwids can not be specified simultaneously";
            errors.invalid(&targets, detail);
        }
        _ => {}
    }
    let lun = source.get("lun");
    if !targets.is_empty() {
        match lun.number() {
            None => errors.required(&lun, "lun is required if targetWWNs is specified"),
            Some(number) => errors.faults(&lun, name::between(number, 0, 255)),
        }
    }
}

/// Validates the name of a CSI driver.
pub(super) fn csi_driver(driver: &Field<'_>, errors: &mut Errors) {
    let text = driver.text();
    if text.is_empty() {
        return errors.required(driver, "");
    }
    if text.len() > 63 {
        errors.too_long(driver, 63);
    }
    errors.faults(driver, name::subdomain(&text.to_lowercase()));
}
