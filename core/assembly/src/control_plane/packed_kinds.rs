//! The kinds whose idle objects a control plane's caches pack.
//!
//! Their number grows with that of the pods. Nodes are not among them: the loops read all of them
//! again and again, and would decode them each time.

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    batch::v1::Job,
    core::v1::{Endpoints, Pod, Service},
    discovery::v1::EndpointSlice,
};
use luthier_core::Packing;
use luthier_kube::Informers;

pub(super) fn pack(informers: Informers, packing: Packing) -> Informers {
    informers
        .with_packing::<Deployment>(packing)
        .with_packing::<EndpointSlice>(packing)
        .with_packing::<Endpoints>(packing)
        .with_packing::<Job>(packing)
        .with_packing::<Pod>(packing)
        .with_packing::<ReplicaSet>(packing)
        .with_packing::<Service>(packing)
        .with_packing::<StatefulSet>(packing)
}
