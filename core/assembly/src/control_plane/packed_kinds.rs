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
use std::time::Duration;

/// The default time after which an idle object is packed. A busy cluster starts hundreds of pods a
/// second, and decoding one again costs about a hundredth of its start.
const IDLE_TIME: Duration = Duration::from_secs(2);

pub(super) fn pack(informers: Informers, packing: Option<Packing>) -> Informers {
    let packing = packing.unwrap_or_else(|| Packing::default().with_idle_time(IDLE_TIME));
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
