//! The server end, as clients of etcd meet it: answers, texts and codes.

mod kv;
mod watch;

use crate::served::{Served, serve};
use futures::StreamExt;
use luthier_store::StoreExt;
use luthier_store_etcd::{
    ServerOptions,
    proto::{self, LeaseGrantRequest, lease_client::LeaseClient},
};

impl Served {
    async fn put(&self, key: &'static str, value: &'static str) -> i64 {
        self.store.put(key, value).await.expect("writes").0 as i64
    }
}

#[tokio::test]
async fn a_lease_is_kept_alive_on_a_stream() {
    let s = serve(ServerOptions::default()).await;
    let mut client = LeaseClient::new(s.channel());
    let lease = client
        .lease_grant(LeaseGrantRequest { ttl: 30, id: 0 })
        .await;
    let lease = lease.expect("granted").into_inner();
    let asks = [lease.id, 99].map(|id| proto::LeaseKeepAliveRequest { id });
    let answers = client.lease_keep_alive(futures::stream::iter(asks)).await;
    let answers = answers.expect("a stream").into_inner();
    let ttls: Vec<_> = answers.map(|a| a.expect("goes on").ttl).collect().await;
    assert_eq!(ttls, [30, 0], "0 for one that is not there");
    let look = proto::LeaseTimeToLiveRequest { id: 99, keys: true };
    assert_eq!(
        client
            .lease_time_to_live(look)
            .await
            .expect("answers")
            .into_inner()
            .ttl,
        -1
    );
}

#[tokio::test]
async fn reflection_describes_the_services_of_etcd_and_that_of_health() {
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
        let answers = client
            .server_reflection_info(futures::stream::iter([request]))
            .await;
        let answer = answers.unwrap().into_inner().message().await;
        answer.expect(service).expect("an answer");
    }
}

#[tokio::test]
async fn a_check_of_health_is_answered_unless_it_is_large() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let s = serve(ServerOptions::default()).await;
    let check = async |service| {
        HealthClient::new(s.channel())
            .check(HealthCheckRequest { service })
            .await
    };
    check(String::new()).await.expect("it serves");
    let refused = check("x".repeat(100_000)).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
}
