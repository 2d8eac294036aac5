use super::*;
use luthier_net::NodeRoute;

fn nets(text: &str) -> Vec<IpNet> {
    installed::parse_ranges(text.split(','))
}

/// Returns the facts of a dual-stack node with `--network cni --flannel-backend none`.
fn node(installed: Option<Installed>) -> Facts {
    Facts {
        uses_cni: true,
        backend: Some("none".to_owned()),
        cluster: nets("10.42.0.0/16,fd42::/56"),
        services: nets(DEFAULT_SERVICES),
        nodes: NodeRanges::new(nets("10.42.0.0/24")),
        installed,
        ..Facts::default()
    }
}

#[track_caller]
fn assert_remedies(facts: &Facts, expected: &[&str]) {
    let problems = facts.problems();
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    for (problem, flag) in problems.iter().zip(expected) {
        assert!(problem.remedy.contains(flag), "{problem:#?}");
    }
}

#[test]
fn default_range_of_each_network_is_reported_with_the_flags_that_fit_it() {
    let flannel = node(Some(Installed::flannel(nets("10.244.0.0/16"))));
    assert_remedies(&flannel, &["--cluster-cidr 10.244.0.0/16,fd42::/56"]);

    let weave = node(Some(Installed::weave(nets("10.32.0.0/12"))));
    assert_remedies(&weave, &["--service-cidr", "--cluster-cidr 10.32.0.0/12"]);

    let mut calico = node(Some(Installed::calico(nets("192.168.0.0/16"))));
    calico.addresses.push([192, 168, 7, 1].into());
    assert_remedies(&calico, &["--cluster-cidr 192.168.0.0/16"]);
}

#[test]
fn part_of_the_clusters_range_suits_calico_but_not_flannel() {
    let part = nets("10.42.128.0/17,fd42::/56");
    assert_remedies(&node(Some(Installed::calico(part.clone()))), &[]);
    assert_remedies(&node(Some(Installed::flannel(part))), &["new podCIDR"]);
}

#[test]
fn network_beside_the_built_in_one_is_reported_with_both_flags() {
    let mut facts = node(Some(Installed::flannel(nets(DEFAULT_PODS))));
    facts.tunnels.push("flannel.1".to_owned());
    assert_remedies(&facts, &[]);

    facts.uses_cni = false;
    facts.backend = Some("auto".to_owned());
    assert_remedies(&facts, &["--network cni", "--flannel-backend none"]);
}

#[test]
fn unknown_plugin_is_judged_by_the_addresses_of_its_pods() {
    let mut facts = node(None);
    facts.addresses.push([10, 42, 200, 8].into());
    facts.nodes.peers.push(NodeRoute::new("b", vec![], vec![]));
    assert_remedies(&facts, &[]);

    facts.addresses.push("fd99::8".parse().unwrap());
    facts.backend = Some("host-gw".to_owned());
    assert_remedies(&facts, &["--flannel-backend none", "--cluster-cidr"]);
}
