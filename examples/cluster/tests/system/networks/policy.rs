//! NetworkPolicy from the API to the packets, on one node and between nodes.

use super::{
    probe::Client,
    web::{self, Pod, Service},
};
use luthier_lab::Topology;
use serde_json::json;
use std::{net::SocketAddr, thread};

pub(super) const DENY_INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: deny }
spec: { podSelector: {} }
";

const FRIENDS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: friends }
spec:
  podSelector: { matchLabels: { name: web-0 } }
  ingress:
  - from:
    - podSelector: { matchLabels: { friend: 'yes' } }
      namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: default } }
    ports: [{ port: http }]
";

const EGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: egress }
spec:
  podSelector: { matchLabels: { name: web-2 } }
  policyTypes: [Egress]
  egress:
  - to: [{ ipBlock: { cidr: 10.42.0.0/16, except: [EXCEPT/32] } }]
    ports: [{ port: 81, endPort: 90 }]
";

/// Waits until none of the clients can connect to its server.
fn lose_all(pairs: &[(&Client, SocketAddr)]) {
    thread::scope(|scope| {
        for &(client, server) in pairs {
            scope.spawn(move || client.lose(server));
        }
    });
}

#[test]
fn policies_filter_traffic_between_ptp_pods() {
    policies_filter_traffic("--network=ptp");
}

#[test]
fn policies_filter_traffic_between_pods_on_a_bridge() {
    policies_filter_traffic("--network=bridge");
}

fn policies_filter_traffic(network: &str) {
    let mut testbed = web::testbed(2, Topology::Routed, &[]);
    (testbed.cluster.start_all_with(&[network], &[network])).unwrap();
    // The server is on the agent, whose access to the API is restricted.
    let [server, near, far] = Pod::start(&testbed, [1, 1, 0]);
    let spec = json!({ "selector": { "name": "web-0" } });
    let service = Service::create(&testbed, "web", spec).cluster_ips()[0];
    let (http, other) = (server.http(), (server.addresses[0], 81).into());
    let all = [http, other, service].map(|to| [(&*near, to), (&*far, to)]);
    let all = all.as_flattened();
    for &(client, to) in all {
        client.reach(to);
    }

    testbed.apply(DENY_INGRESS);
    lose_all(all);
    Client::node(&testbed, 1).ask(http); // as the kubelet's probes must

    // Each attempt begins as soon as the pod listens, and gets no second chance.
    web::apply(&testbed, &[web::manifest(&testbed, "new", 1)]);
    let new = Pod::running(&testbed, "new");
    assert!(near.connect(new.http()).is_err());

    testbed.apply(FRIENDS);
    testbed.sh("kubectl label pod web-2 friend=yes");
    assert_eq!(far.reach(http).source, far.addresses[0]);
    far.ask(service);
    lose_all(&[(&far, other), (&near, http), (&near, service)]);
    testbed.sh("kubectl label pod web-2 friend-; kubectl label pod web-1 friend=yes");
    near.reach(service);
    far.lose(http);

    testbed.apply(&EGRESS.replace("EXCEPT", &near.addresses[0].to_string()));
    testbed.sh("kubectl delete networkpolicy deny friends");
    far.reach(other);
    new.reach(near.http());
    let excepted = (near.addresses[0], 81).into();
    lose_all(&[(&far, http), (&far, service), (&far, excepted)]);
    near.reach(far.http()); // responses are not egress

    testbed.sh("kubectl delete networkpolicy egress");
    for &(client, to) in all {
        client.reach(to);
    }
}
