//! The PersistentVolumes in a snapshot. No other part of a backup knows Kubernetes' objects.

use super::invalid;
use crate::{Error, ErrorKind, server::store::failed};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeSpec};
use kube::ResourceExt;
use luthier_kube::rules::selects_node;
use luthier_store::{Command, KeyRange, KeyValue, Put, RangeRequest, State, Txn};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::{Path, PathBuf};

const VOLUMES_PREFIX: &str = "/registry/core/persistentvolumes/";
const NODES_PREFIX: &str = "/registry/core/nodes/";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const PROVISIONER: &str = "rancher.io/local-path";

pub(super) struct Volume {
    pub(super) name: String,
    pub(super) place: Place,
    /// Whether a missing directory means missing data.
    pub(super) is_required: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Provisioned(PathBuf),
    Fixed(PathBuf),
    /// Out of this node's reach, for the given reason.
    Elsewhere(String),
}

/// Returns all volumes, as the node of this name sees them.
pub(super) fn list(state: &State, node_name: Option<&str>) -> Result<Vec<Volume>, Error> {
    let node = node_name.map(|name| node(state, name)).transpose()?;
    let has_other_nodes = range(state, KeyRange::prefix(NODES_PREFIX))?.len() > 1;

    let mut all = Vec::new();
    for stored in range(state, KeyRange::prefix(VOLUMES_PREFIX))? {
        let volume: PersistentVolume = decode(&stored)?;
        let name = volume.name_any();
        let is_provisioned = volume
            .annotations()
            .get(PROVISIONED_BY)
            .is_some_and(|by| by == PROVISIONER);
        let is_bound = volume.status.and_then(|status| status.phase).as_deref() == Some("Bound");
        let spec = volume.spec.unwrap_or_default();

        if has_other_nodes && spec.host_path.is_some() && spec.node_affinity.is_none() {
            let place =
                Place::Elsewhere("other nodes have files of their own at its path".to_owned());
            all.push(Volume {
                name: name.clone(),
                place,
                is_required: false,
            });
        }
        all.push(Volume {
            name,
            place: place(&spec, is_provisioned, node.as_ref()),
            is_required: is_bound && spec.local.is_some(),
        });
    }
    Ok(all)
}

/// Points a volume at the directory `path`. Returns `false` if it leads there already.
pub(super) fn relocate(state: &mut State, name: &str, path: &Path) -> Result<bool, Error> {
    let Some(stored) = range(state, format!("{VOLUMES_PREFIX}{name}").into())?.pop() else {
        return Ok(false);
    };
    // Untyped, so that fields of a later Kubernetes stay.
    let mut volume: Value = decode(&stored)?;
    let field = if volume["spec"]["local"].is_object() {
        "/spec/local/path"
    } else {
        "/spec/hostPath/path"
    };
    let Some(Value::String(written)) = volume.pointer_mut(field) else {
        return Ok(false);
    };
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if resolve(Path::new(written.as_str())) == resolve(path) {
        return Ok(false);
    }

    *written = path.to_string_lossy().into_owned();
    let put = Txn::new().then(Put::new(stored.key, volume.to_string()));
    state
        .apply(&Command::Txn(put))
        .map_err(failed(ErrorKind::Store, "restore"))?;
    Ok(true)
}

fn place(spec: &PersistentVolumeSpec, is_provisioned: bool, node: Option<&Node>) -> Place {
    let required = spec
        .node_affinity
        .as_ref()
        .and_then(|affinity| affinity.required.as_ref());
    let is_here = node.is_some_and(|node| required.is_none_or(|terms| selects_node(terms, node)));

    match (&spec.local, &spec.host_path) {
        (None, None) => Place::Elsewhere(match &spec.csi {
            Some(csi) => format!("it belongs to the CSI driver {}", csi.driver),
            None => "it is not on a node's disk".to_owned(),
        }),
        _ if !is_here => Place::Elsewhere("it is on another node".to_owned()),
        (Some(local), _) if is_provisioned => Place::Provisioned(PathBuf::from(&local.path)),
        (Some(local), _) => Place::Fixed(PathBuf::from(&local.path)),
        (None, Some(host)) => Place::Fixed(PathBuf::from(&host.path)),
    }
}

/// Returns the stored Node, or the one that would register if it was deleted.
fn node(state: &State, name: &str) -> Result<Node, Error> {
    if let Some(stored) = range(state, format!("{NODES_PREFIX}{name}").into())?.first() {
        return decode(stored);
    }
    let mut node = Node::default();
    node.metadata.name = Some(name.to_owned());
    node.labels_mut()
        .insert("kubernetes.io/hostname".to_owned(), name.to_owned());
    Ok(node)
}

fn range(state: &State, keys: KeyRange) -> Result<Vec<KeyValue>, Error> {
    let found = state.range(&RangeRequest::new(keys));
    Ok(found.map_err(failed(ErrorKind::Store, "read"))?.kvs)
}

fn decode<T: DeserializeOwned>(stored: &KeyValue) -> Result<T, Error> {
    serde_json::from_slice(&stored.value).map_err(|e| {
        let key = String::from_utf8_lossy(&stored.key);
        invalid(format!(
            "cannot read {key}: {e}. Correct it, or use `Backup::without_volumes`"
        ))
    })
}
