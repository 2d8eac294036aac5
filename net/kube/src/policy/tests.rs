//! Tests of the policy loop and its compiler. Those with real packets are in `tests/system`.

mod api;
mod loops;
mod random;

use super::{compile, enforcer::CLUSTER_DNS, pods};
use luthier_lab::few_or_all;
use luthier_net::Protocol;
use luthier_net_linux::NftPolicies;
use random::{Cluster, probes};

#[test]
fn random_policies_agree_with_a_plain_evaluation() {
    let probes = probes(&[Protocol::Tcp, Protocol::Udp, Protocol::Sctp]);
    let (mut policies, mut outcomes) = (0, [0; 2]);
    for seed in 0..few_or_all(80, 800) {
        let cluster = Cluster::random(seed, 1 + seed as usize % 4);
        policies += cluster.policies.len();
        let state = cluster.compile("a");
        for &probe in &probes {
            let allowed = state.allows(probe.from, probe.to, probe.protocol, probe.port);
            let expected = cluster.allows("a", probe);
            assert_eq!(allowed, expected, "seed {seed}: {probe:?} in {cluster:?}");
            outcomes[usize::from(allowed)] += 1;
        }
    }
    assert_eq!(policies, few_or_all(200, 2000));
    assert!(outcomes[0] * 10 > outcomes[1], "few denials: {outcomes:?}");
}

#[test]
fn set_of_the_cluster_dns_has_the_name_that_the_nftables_dataplane_expects() {
    assert_eq!(CLUSTER_DNS, NftPolicies::CLUSTER_DNS);
}
