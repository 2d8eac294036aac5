use super::*;
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::Name,
};
use luthier_core::{MemoryCache, Options, Runner};
use luthier_env::{Cancel, Env};
use serde_json::{Value, from_value, json};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn service(name: &str, spec: Value) -> Service {
    from_value(json!({ "metadata": { "name": name, "namespace": "a" }, "spec": spec })).unwrap()
}

fn slice(name: &str, service: &str, endpoints: Value) -> EndpointSlice {
    let labels = json!({ SERVICE_NAME_LABEL: service });
    let slice = json!({
        "metadata": { "name": name, "namespace": "a", "labels": labels },
        "addressType": "IPv4",
        "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }, { "name": "all" }],
        "endpoints": endpoints,
    });
    from_value(slice).unwrap()
}

#[test]
fn headless_service_publishes_ready_endpoints_unless_it_asks_for_all() {
    let endpoints = json!([
        { "addresses": ["10.42.0.1"], "hostname": "db-0", "conditions": { "ready": true } },
        { "addresses": ["10.42.0.2"] },
        { "addresses": ["10.42.0.3"], "conditions": { "ready": false, "serving": true } },
    ]);
    let slices = [slice("db-1", "db", endpoints)];
    let at = |last| Endpoint::new([10, 42, 0, last].into(), [Port::new("http", "TCP", 8080)]);
    let all = [at(1).with_hostname("db-0"), at(2), at(3)];
    for (publish, count) in [(false, 2), (true, 3)] {
        let spec = json!({ "clusterIP": "None", "publishNotReadyAddresses": publish });
        let expected = dns::Service::headless(all[..count].to_vec());
        assert_eq!(records(&service("db", spec), slices.iter()), Some(expected));
    }
}

#[test]
fn service_type_decides_the_records() {
    let of = |spec| records(&service("web", spec), [].into_iter());
    let ips = ["10.43.0.7", "fd43::7"];
    let dual = json!({ "clusterIP": ips[0], "clusterIPs": ips, "ports": [{ "port": 80 }] });
    let ips = ips.map(|ip| ip.parse().unwrap());
    let expected = dns::Service::cluster_ip(ips, [Port::new("", "TCP", 80)]);
    assert_eq!(of(dual), Some(expected));
    let external = json!({ "type": "ExternalName", "externalName": "example.test" });
    assert_eq!(
        of(external),
        Some(dns::Service::external_name("example.test"))
    );
    assert_eq!(of(json!({ "clusterIP": "" })), None);
}

#[test]
fn changed_slice_marks_only_its_service() {
    let mut index = Index::default();
    for n in 0..100 {
        let new = Arc::new(service(&format!("s{n}"), json!({ "clusterIP": "None" })));
        index.service_changed(Delta::Upsert { old: None, new });
    }
    index.service_changed(Delta::Synced);
    assert_eq!(index.take_changed(), None);
    index.slice_changed(Delta::Synced);
    assert_eq!(index.take_changed().unwrap().len(), 100);
    let new = Arc::new(slice("x", "s7", json!([])));
    index.slice_changed(Delta::Upsert { old: None, new });
    assert_eq!(
        index.take_changed(),
        Some([ObjectKey::new("a", "s7")].into())
    );
}

#[tokio::test]
async fn answers_follow_services_and_slices() {
    let env = Env::real();
    let (services, slices) = (
        Arc::new(MemoryCache::synced()),
        Arc::new(MemoryCache::new()),
    );
    let zone = Zone::new("cluster.local").unwrap();
    let mut runner = Runner::new(env.clone());
    let control_loop = DnsRecords::over(services.clone(), slices.clone(), zone.clone());
    runner.add(control_loop, Options::default());
    env.spawn("loops", runner.run(Cancel::new())).detach();
    let options = dns::Options::new(([127, 0, 0, 1], 0).into());
    let server = dns::Server::start(&env, zone, options).await.unwrap();
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server.address()).await.unwrap();

    let until = async |name: &str, code, count| {
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        let name = Name::from_ascii(format!("{name}.a.svc.cluster.local.")).unwrap();
        query.add_query(Query::query(name.clone(), "A".parse().unwrap()));
        let poll = async {
            loop {
                socket.send(&query.to_vec().unwrap()).await.unwrap();
                let mut packet = Vec::with_capacity(512);
                socket.recv_buf(&mut packet).await.unwrap();
                let response = Message::from_vec(&packet).unwrap();
                if (response.response_code, response.answers.len()) == (code, count) {
                    break;
                }
            }
        };
        let done = env.timeout(WAIT_TIMEOUT, poll).await;
        assert!(
            done.is_ok(),
            "{name} never gave {code} with {count} records"
        );
    };
    let put = |name, service, address| {
        let slice = slice(name, service, json!([{ "addresses": [address] }]));
        slices.put(key_of(&slice), slice);
    };
    for name in ["db", "db2"] {
        let headless = service(name, json!({ "clusterIP": "None" }));
        services.put(key_of(&headless), headless);
    }
    put("x", "db", "10.42.0.1");
    put("y", "db", "10.42.0.2");
    until("db", ResponseCode::ServFail, 0).await;
    slices.set_synced();
    until("db", ResponseCode::NoError, 2).await;
    put("y", "db2", "10.42.0.2");
    until("db", ResponseCode::NoError, 1).await;
    until("db2", ResponseCode::NoError, 1).await;
    slices.remove(&ObjectKey::new("a", "x"));
    until("db", ResponseCode::NXDomain, 0).await;
    services.remove(&ObjectKey::new("a", "db2"));
    until("db2", ResponseCode::NXDomain, 0).await;
}
