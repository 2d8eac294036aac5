//! Server tests: responses, error codes and messages as etcd clients see them.

mod kv;
mod watch;

use crate::test_server::{TestServer, serve};
use futures::StreamExt;
use luthier_store::StoreExt;
use luthier_store_etcd::{
    ServerOptions,
    proto::{self, LeaseGrantRequest, lease_client::LeaseClient},
};

impl TestServer {
    async fn put(&self, key: &'static str, value: &'static str) -> i64 {
        self.store
            .put(key, value)
            .await
            .expect("the write succeeds")
            .0 as i64
    }
}

#[tokio::test]
async fn lease_keep_alive_stream_returns_ttl_per_lease() {
    let s = serve(ServerOptions::default()).await;
    let mut client = LeaseClient::new(s.channel());
    let lease = client
        .lease_grant(LeaseGrantRequest { ttl: 30, id: 0 })
        .await;
    let lease = lease.expect("the lease is granted").into_inner();
    let requests = [lease.id, 99].map(|id| proto::LeaseKeepAliveRequest { id });
    let responses = client
        .lease_keep_alive(futures::stream::iter(requests))
        .await;
    let responses = responses.expect("the stream opens").into_inner();
    let ttls: Vec<_> = responses
        .map(|a| a.expect("the stream continues").ttl)
        .collect()
        .await;
    assert_eq!(ttls, [30, 0], "an unknown lease has TTL 0");
    let request = proto::LeaseTimeToLiveRequest { id: 99, keys: true };
    assert_eq!(
        client
            .lease_time_to_live(request)
            .await
            .expect("the request succeeds")
            .into_inner()
            .ttl,
        -1
    );
}

#[tokio::test]
async fn reflection_describes_etcd_and_health_services() {
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest::FileContainingSymbol,
    };
    let s = serve(ServerOptions::default()).await;
    for service in ["etcdserverpb.KV", "grpc.health.v1.Health"] {
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(FileContainingSymbol(service.to_owned())),
        };
        let mut client = ServerReflectionClient::new(s.channel());
        let responses = client
            .server_reflection_info(futures::stream::iter([request]))
            .await;
        let response = responses.unwrap().into_inner().message().await;
        response.expect(service).expect("a response arrives");
    }
}

#[tokio::test]
async fn health_check_succeeds_unless_oversized() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let s = serve(ServerOptions::default()).await;
    let check = async |service| {
        HealthClient::new(s.channel())
            .check(HealthCheckRequest { service })
            .await
    };
    check(String::new())
        .await
        .expect("the health check succeeds");
    let rejected = check("x".repeat(100_000)).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::ResourceExhausted);
}
