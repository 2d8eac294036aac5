//! Fuzz targets for whole RPCs.
//!
//! An input is one byte that selects the method, followed by messages with one-byte length
//! prefixes.

use super::{
    EtcdServer, ServerOptions, ServerState, auth::AuthService, cluster::ClusterService,
    kv::KvService, lease::LeaseService, maintenance::MaintenanceService, watch,
};
use crate::proto::{self, watch_request::RequestUnion};
use http_body_util::{BodyExt, Full};
use luthier_env::Env;
use luthier_fuzz::{fuzz, in_virtual_time, join, split};
use luthier_store::{LeaseId, Leases, MemoryStore, Put, Revision, Store, StoreExt, Txn};
use prost::Message;
use std::{sync::Arc, time::Duration};
use tonic::{Status, body::Body};
use tower::Service;

/// Creates a server with a lease, keys attached to it, and a partly compacted history.
async fn server() -> Arc<ServerState> {
    let env = Env::simulated(1);
    let store = MemoryStore::new(&env);
    store
        .grant(Duration::from_secs(1), Some(LeaseId(3)))
        .await
        .unwrap();
    for key in ["a", "b", "a", "c"] {
        store
            .txn(Txn::new().then(Put::new(key, "v").with_lease(LeaseId(3))))
            .await
            .unwrap();
    }
    store.delete("b").await.unwrap();
    store.compact(Revision(2)).await.unwrap();
    let options = ServerOptions::default()
        .with_request(64)
        .with_progress(Duration::from_secs(1));
    EtcdServer::new(&env, Arc::new(store), options).core
}

async fn call(core: Arc<ServerState>, method: &str, messages: &[u8]) -> http::Response<Body> {
    let frame = |m: &[u8]| [&[0, 0, 0, 0, m.len() as u8], m].concat();
    let body = Body::new(Full::from(
        split(messages).flat_map(frame).collect::<Vec<_>>(),
    ));
    let r = http::Request::post(format!("/etcdserverpb.{method}"))
        .body(body)
        .unwrap();
    let response = match method.split_once('/').unwrap().0 {
        "KV" => proto::kv_server::KvServer::new(KvService(core)).call(r),
        "Watch" => return watch::serve(core, r.into_body()),
        "Lease" => proto::lease_server::LeaseServer::new(LeaseService(core)).call(r),
        "Auth" => proto::auth_server::AuthServer::new(AuthService(core)).call(r),
        "Cluster" => proto::cluster_server::ClusterServer::new(ClusterService(core)).call(r),
        _ => proto::maintenance_server::MaintenanceServer::new(MaintenanceService(core)).call(r),
    };
    response.await.unwrap()
}

/// Calls a method, and summarizes the result as its name, a dot per data frame, and the status.
async fn outcome(method: &str, messages: &[u8]) -> String {
    let core = server().await;
    let (head, mut body) = call(core.clone(), method, messages).await.into_parts();
    let mut last = head.headers;
    let mut outcome = method.to_owned();
    let read = async {
        while let Some(frame) = body.frame().await {
            match frame.unwrap().into_trailers() {
                Ok(trailers) => last = trailers,
                Err(_) => outcome.push('.'),
            }
        }
    };
    let _ = core.env.timeout(Duration::from_secs(4), read).await;
    format!(
        "{outcome} {:?}",
        Status::from_header_map(&last).map(|s| s.code())
    )
}

fn fuzz_methods(name: &str, calls: &[(&str, Vec<u8>)]) {
    let seeds = (0..)
        .zip(calls)
        .map(|(n, (_, messages))| [&[n], &messages[..]].concat());
    fuzz(name, seeds.collect(), |bytes| {
        let (n, messages) = bytes.split_first().ok_or("empty")?;
        let method = calls[usize::from(*n) % calls.len()].0;
        Ok::<_, &str>(in_virtual_time(outcome(method, messages)))
    });
}

#[test]
fn fuzz_watches() {
    let create = |watch_id, start_revision| {
        RequestUnion::CreateRequest(proto::WatchCreateRequest {
            key: "a".into(),
            range_end: "c".into(),
            start_revision,
            progress_notify: true,
            filters: vec![1],
            prev_kv: true,
            watch_id,
            fragment: true,
        })
    };
    let progress = || RequestUnion::ProgressRequest(proto::WatchProgressRequest {});
    let cancel = RequestUnion::CancelRequest(proto::WatchCancelRequest { watch_id: 2 });
    let requests = [
        create(0, 3),
        progress(),
        create(2, 9),
        cancel,
        progress(),
        create(1, 1),
    ];
    let requests = requests.map(|r| {
        proto::WatchRequest {
            request_union: Some(r),
        }
        .encode_to_vec()
    });
    fuzz_methods("watch", &[("Watch/Watch", join(requests))]);
}

#[test]
fn fuzz_calls() {
    // Requests share a few shapes: numbers in fields 1 and 2; a key range, then numbers; a URL.
    let numbers = join([b"\x08\x03\x10\x01"; 2]);
    let keys = join([b"\x0a\x01a\x12\x01d\x18\x03\x20\x03\x28\x00\x30\x00"]);
    let url = join([b"\x0a\x0bhttps://a:1"]);
    let shapes = [
        (
            &numbers,
            "Lease/LeaseGrant Lease/LeaseKeepAlive Lease/LeaseRevoke Lease/LeaseTimeToLive Lease/LeaseLeases",
        ),
        (
            &numbers,
            "KV/Compact Maintenance/Alarm Maintenance/HashKV Maintenance/MoveLeader Maintenance/Downgrade",
        ),
        (
            &numbers,
            "Cluster/MemberList Cluster/MemberRemove Cluster/MemberUpdate Cluster/MemberPromote",
        ),
        (&keys, "KV/Range KV/RangeStream KV/Put KV/DeleteRange"),
        (&url, "Cluster/MemberAdd Auth/Authenticate"),
    ];
    let calls = shapes
        .into_iter()
        .flat_map(|(seed, methods)| methods.split(' ').map(|m| (m, seed.clone())));
    fuzz_methods("calls", &calls.collect::<Vec<_>>());
}
