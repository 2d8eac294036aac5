//! The JSON codecs of the built-in kinds that more than one crate reads or writes.
//!
//! Generic code is compiled in each crate that instantiates it, and the decoder of a pod alone is
//! several hundred kilobytes. At the optimization levels 0, 1, `s` and `z`, rustc reuses an
//! instance that a dependency already holds. This table makes this crate that dependency: it
//! instantiates the functions that `kube::Client` and the informers call. The profiles `dev` and
//! `release` keep every crate with Kubernetes types at one of those levels.

use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    certificates::v1::CertificateSigningRequest,
    core::v1::{
        ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
        ReplicationController, Secret, Service,
    },
    discovery::v1::EndpointSlice,
    policy::v1::PodDisruptionBudget,
    storage::v1::StorageClass,
};
use serde::{Serialize, de::DeserializeOwned};

#[used]
static CODECS: &[fn(&str) -> serde_json::Result<Vec<u8>>] = &[
    round_trip::<CertificateSigningRequest>,
    round_trip::<ConfigMap>,
    round_trip::<EndpointSlice>,
    round_trip::<Namespace>,
    round_trip::<Node>,
    round_trip::<PersistentVolume>,
    round_trip::<PersistentVolumeClaim>,
    round_trip::<Pod>,
    round_trip::<PodDisruptionBudget>,
    round_trip::<ReplicaSet>,
    round_trip::<ReplicationController>,
    round_trip::<Secret>,
    round_trip::<Service>,
    round_trip::<StatefulSet>,
    round_trip::<StorageClass>,
];

fn round_trip<K: DeserializeOwned + Serialize>(json: &str) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_str::<K>(json)?)
}
