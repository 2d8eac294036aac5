//! Tests of configuration files, through the parser of the command line.

use crate::{
    args::Server,
    cli::{Command, Root},
    invocation::Invocation,
    k3s::{FLAGS, Treatment},
};
use clap::CommandFactory;
use std::fs;

/// Parses `luthier WORDS --config FILE`. The texts after the first are drop-ins.
fn parse(words: &str, texts: &[&str]) -> Result<Command, String> {
    invocation(words, texts).map(|parsed| parsed.cli.command)
}

fn invocation(words: &str, texts: &[&str]) -> Result<Invocation, String> {
    crate::terms::install();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    fs::write(&file, texts[0]).unwrap();
    fs::create_dir(dir.path().join("config.yaml.d")).unwrap();
    for (n, text) in texts.iter().enumerate().skip(1) {
        fs::write(dir.path().join(format!("config.yaml.d/{n}.yaml")), text).unwrap();
    }
    let line = format!("luthier {words} --config {}", file.display());
    let parsed = Invocation::parse(
        line.split(' ').map(Into::into).collect(),
        &Default::default(),
    );
    parsed.map_err(|e| e.to_string())
}

fn server(words: &str, texts: &[&str]) -> Server {
    match parse(words, texts).unwrap() {
        Command::Server(server) => server,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_lines(text: &str, expected: &[&str]) {
    assert_eq!(text.lines().count(), expected.len(), "{text}");
    for (line, part) in text.lines().zip(expected) {
        assert!(line.contains(part), "{part}: {text}");
    }
}

#[test]
fn file_sets_flags_with_values_as_written() {
    let text = "\u{feff}---\r\nnode-name: 010 # a\r\ndisable-scheduler: Yes\r\ncluster-init: false\r\n\
                host-programs: no\r\ntls-san:\r\n- a\r\n- 'b'\r\nmax-pods:\r\ndebug: true\r\n---\r\n";
    let args = server("server", &[text]);
    assert_eq!(args.node.node_name.unwrap(), "010");
    assert!(args.disable_scheduler && !args.clustering.cluster_init && !args.node.host_programs);
    assert_eq!(args.tls_san, ["a", "b"]);
    assert_eq!(args.node.max_pods, 110);
    assert!(server("server", &["# nothing"]).tls_san.is_empty());
}

#[test]
fn drop_ins_replace_or_append_and_the_command_line_wins() {
    let texts = ["{tls-san: [a], max-pods: 1}", "{tls-san+: b, max-pods: 2}"];
    let args = server("server", &texts);
    assert_eq!(
        (args.tls_san.concat(), args.node.max_pods),
        ("ab".into(), 2)
    );
    assert_eq!(server("server --tls-san c", &texts).tls_san, ["c"]);
}

#[test]
fn file_can_supply_a_required_flag() {
    let refusal = parse("install agent", &[""]).unwrap_err();
    assert!(refusal.contains("--server"), "{refusal}");
    parse("agent --bind-node-ip", &["node-ip: 192.0.2.1"]).unwrap();
    parse("install agent", &["server: https://a:6443"]).unwrap();
}

#[test]
fn mistake_in_a_file_is_reported_with_its_line() {
    for (text, expected) in [
        ("max-pod: 1", "line 1: `max-pod` is not a flag"),
        ("node_taints: a", "did you mean `node-taint`?"),
        ("flanel-iface: a", "did you mean `flannel-iface`?"),
        ("kubelet-arg: maxpods=1", "did you mean `max-pods`?"),
        ("disable: nginx", "runtimes, traefik"),
        (
            "\nmax-pods: many",
            "line 2: `max-pods` is refused: invalid value 'many':",
        ),
        ("max-pods: [1, 2]", "line 1: `max-pods` is refused"),
        (
            "max-pods: 1\nmax-pods: 2",
            "line 2: `max-pods` is given twice",
        ),
        ("anonymous-auth: ''", "expected true or false"),
        ("bind-address: ''", "`bind-address` is refused"),
        (
            "oidc-client-id: a",
            "line 1: `oidc-client-id` requires --oidc-issuer-url",
        ),
        ("cluster-init: maybe", "expected true or false"),
        ("node-label:\n  a: b", "line 2: expected a flag's value"),
        ("max-pods=1", "expected `flag-name: value`"),
        ("mtu: 1\n---\nmtu: 2", "only one YAML document"),
    ] {
        let error = parse("server", &[text]).unwrap_err();
        assert!(
            error.contains(expected) && error.contains("config.yaml"),
            "{error}"
        );
    }
}

#[test]
fn all_faults_of_all_files_are_reported_in_order_without_secrets() {
    let main = "selinux: true\nmtu: {a: b}\nkubelet-arg:\n- max-pods=many\n- typo=1\n\
                node-name: büro\nnode-label: a=b c\ndatastore-endpoint: mysql://a:secret@b\n";
    let drop_in = "cluster-cidr: 10.0.0.0\ndocker: true\nruntime: oci\nkubelet-port: 6443";

    let error = parse("server", &[main, drop_in]).unwrap_err();

    let expected = [
        "config.yaml: line 1: `selinux` is not supported: Luthier has no SELinux",
        "line 2: expected a flag's value",
        "line 4: `kubelet-arg: max-pods`",
        "line 5: `kubelet-arg: typo`",
        "line 6: `node-name`",
        "line 7: `node-label`",
        "line 8: `datastore-endpoint` is refused: Luthier has no mysql",
        "1.yaml: line 1: `cluster-cidr`",
        "line 2: `docker` cannot be used with `runtime`",
        "line 4: `kubelet-port` is refused: --https-listen-port and --kubelet-port",
    ];
    assert_lines(&error, &expected);
    assert!(!error.contains("secret"), "{error}");
}

#[test]
fn missing_partners_contradictions_and_the_faults_of_a_start_are_reported_together() {
    let lines = [
        ("oidc-client-id: a", "requires --oidc-issuer-url"),
        ("bind-node-ip: true", "requires --node-ip"),
        ("node-external-ip: 127.0.0.1", "cannot reach 127.0.0.1"),
        ("kubelet-port: 6443", "the same port"),
        ("cluster-cidr: 10.43.0.0/16", "overlaps --service-cidr"),
        ("cni-timeout: 5s", "requires --network cni"),
        ("advertise-address: 0.0.0.0", "unicast address"),
        (
            "node-label: node-role.kubernetes.io/worker=true",
            "is reserved",
        ),
        (
            "node-taint: a:NoSchedule,a=b:NoSchedule",
            "effect of another",
        ),
        ("allowed-unsafe-sysctls: vm.a", "not a namespaced sysctl"),
        (
            "container-runtime-endpoint: containerd",
            "expected a socket",
        ),
        ("datastore-endpoint: etcd:2379", "a URL of etcd"),
        ("write-kubeconfig: /", "is a directory"),
        ("mtu: 5", "--mtu is 5"),
        ("pause-image: a", "only to Docker"),
        ("eviction-soft: memory.available<1Gi", "grace"),
        ("horizontal-pod-autoscaler-tolerance: -1", "a number from 0"),
        ("virtual-ip: 127.0.0.2", "unicast address"),
        (
            "authentication-config: /dev/null",
            "authentication configuration",
        ),
    ];

    let error = parse("server", &[&lines.map(|(line, _)| line).join("\n")]).unwrap_err();

    assert_lines(&error, &lines.map(|(_, fault)| fault));
    for (index, fault) in error.lines().enumerate() {
        assert!(
            fault.contains(&format!("config.yaml: line {}: ", index + 1)),
            "{error}"
        );
    }
}

#[test]
fn error_of_syntax_hides_no_fault_of_another_file_or_of_the_command_line() {
    let words = "server --max-pods many --typo --node-label a -i 1.2.3 --learner";
    let texts = [
        "docker-endpoint: /a\nmtu: 1400: 2\ndocker: true",
        "cni-timeout: 5s",
    ];

    let error = parse(words, &texts).unwrap_err();

    assert_lines(
        &error,
        &[
            "config.yaml: line 2: invalid YAML",
            "1.yaml: line 1: `cni-timeout`",
            "`--learner` requires --server",
            "'1.2.3'",
            "'many'",
            "--node-label",
            "'--typo'",
        ],
    );
}

#[test]
fn unreadable_file_hides_no_fault_of_its_drop_ins() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.yaml");
    fs::create_dir(&file).unwrap();
    fs::create_dir(dir.path().join("a.yaml.d")).unwrap();
    fs::write(dir.path().join("a.yaml.d/b.yaml"), "selinux: true").unwrap();

    let words = vec!["luthier".into(), "server".into(), "-c".into(), file.into()];
    let error = Invocation::parse(words, &Default::default())
        .unwrap_err()
        .to_string();

    assert_lines(&error, &["a.yaml: Is a directory", "b.yaml: line 1"]);
}

#[test]
fn consequence_of_another_fault_is_not_reported() {
    for (text, expected) in [
        ("node-ip: a\nbind-node-ip: true", "line 1: `node-ip`"),
        ("network: cmi\ncni-timeout: 5s", "line 1: `network`"),
        (
            "docker: true\nruntime: oci\npause-image: a",
            "line 1: `docker`",
        ),
        (
            "eviction-soft: memory.available<1Gi\neviction-soft-grace-period: a",
            "line 2: `eviction-soft-grace-period`",
        ),
        ("server: https://a:6443\ntoken: shared", "line 2: `token`"),
        ("server: https://a:6443\nlearner: true", "requires --token"),
        (
            "cluster-cidr: 10.0.0.0/8\nservice-cidr: 10.1.0.0/16",
            "(see `service-cidr` in",
        ),
    ] {
        assert_lines(&parse("server", &[text]).unwrap_err(), &[expected]);
    }
}

#[test]
fn fault_is_placed_by_its_subject_and_not_by_its_words() {
    for (text, expected) in [
        // The value of the faulty setting reads like the name of the other.
        (
            "max-pods: 9\nruntime-handler: /--max-pods=oci",
            "line 2: `runtime-handler`",
        ),
        (
            "tls-san: a\nserver: a\ncluster-init: true",
            "line 2: `server`",
        ),
        (
            "max-pods: 9\nimage-gc-high-threshold: 9",
            "line 2: `image-gc-high-threshold`",
        ),
        ("max-pods: 9\ndatastore-user: a", "line 2: `datastore-user`"),
        (
            "max-pods: 9\nscheduler-config: /",
            "line 2: `scheduler-config`",
        ),
        (
            "node-label:\n- a=b\n- kubernetes.io/a=b",
            "line 3: `node-label`",
        ),
        (
            "bind-address: 127.0.0.1\nvirtual-ip: 192.0.2.9",
            "line 2: `virtual-ip`",
        ),
        (
            "max-pods: 9\nnode-cidr-mask-size-ipv4: 8",
            "line 2: `node-cidr-mask-size-ipv4`",
        ),
        ("token: a\ntoken-file: /dev/null", "line 1: `token`"),
    ] {
        let error = parse("server", &[text]).unwrap_err();
        assert!(
            error.lines().all(|line| line.contains(expected)),
            "{text}: {error}"
        );
    }
}

#[test]
fn setting_that_holds_is_silent_and_one_without_effect_is_noted() {
    let text = "disable: traefik\nsecrets-encryption: yes\nselinux: false\nnode-ip: ''\n\
                kubelet-arg: [read-only-port=0]\netcd-arg: [heartbeat-interval=500]";

    let notes = invocation("server", &[text]).unwrap().notes;

    assert_eq!(notes.len(), 1, "{notes:?}");
    assert!(notes[0].contains("line 6: `etcd-arg: heartbeat-interval` has no effect"));
}

#[test]
fn settings_of_k3s_reach_their_counterparts() {
    let text = "tls-san: a, b,\nnode-label: &labels a=1,b=2\nnode-label+: *labels\nnode-name: Pi\n\
                flannel-iface: lo\nkube-controller-manager-arg: node-cidr-mask-size=22\n\
                kubelet-arg: [--max-pods=5, node-labels=c=3, kube-reserved=cpu=1]";
    let drop_in = "kubelet-arg+: [max-pods=200, kube-reserved=memory=1Gi]";

    let args = server("server", &[text, drop_in]);

    assert_eq!(args.tls_san, ["a", "b"]);
    assert_eq!(args.loops.options().node_mask_v4, 22);
    assert_eq!(args.node.node_label, ["a=1", "b=2", "c=3"]);
    assert_eq!(args.node.node_name.unwrap(), "pi");
    assert_eq!(args.node.node_ip[0].to_string(), "127.0.0.1");
    assert_eq!(args.node.max_pods, 200);
    assert_eq!(
        args.node.kubelet.value("kube-reserved"),
        Some("cpu=1,memory=1Gi")
    );
}

#[test]
fn flags_of_k3s_work_on_the_command_line_and_take_precedence() {
    let words = "server --disable traefik --secrets-encryption --kubelet-arg max-pods=7 \
                 --kube-apiserver-arg --default-not-ready-toleration-seconds=9";
    let text = "max-pods: 1\nkube-apiserver-arg: [default-not-ready-toleration-seconds=1, \
                enable-admission-plugins=DenyServiceExternalIPs]";

    let args = server(words, &[text]);

    assert_eq!(args.node.max_pods, 7);
    assert_eq!(args.default_not_ready_toleration_seconds, 9);
    assert_eq!(args.enable_admission_plugins, ["DenyServiceExternalIPs"]);
}

#[test]
fn restriction_that_cannot_be_enforced_is_refused_by_name() {
    for (text, feature) in [
        ("kubelet-arg: seccomp-default", "seccomp profile"),
        ("kubelet-arg: feature-gates=MemoryQoS=true", "MemoryQoS"),
        ("kubelet-arg: tls-cipher-suites=TLS_A", "TLS_ECDHE_ECDSA_"),
        (
            "kube-apiserver-arg: allow-privileged=false",
            "privileged containers",
        ),
        (
            "kube-apiserver-arg: tls-min-version=VersionTLS13",
            "TLS versions",
        ),
        ("enable-admission-plugins: AlwaysPullImages", "no plugin"),
        (
            "flannel-iface: lo\nnode-ip: 192.0.2.1",
            "separate interface",
        ),
    ] {
        let error = parse("server", &[text]).unwrap_err();
        assert!(
            error.contains(feature) && error.contains("line 1"),
            "{error}"
        );
    }
}

#[test]
fn list_of_all_offered_cipher_suites_is_accepted() {
    let ciphers = [
        "AES_128_GCM_SHA256",
        "AES_256_GCM_SHA384",
        "CHACHA20_POLY1305",
    ];
    let suites =
        ciphers.map(|name| format!("TLS_ECDHE_ECDSA_WITH_{name},TLS_ECDHE_RSA_WITH_{name}"));
    let text = format!("kubelet-arg: tls-cipher-suites={}", suites.join(","));

    assert!(invocation("server", &[&text]).unwrap().notes.is_empty());
}

#[test]
fn agent_skips_the_settings_of_a_server_but_not_a_listen_address() {
    let parsed = invocation("agent", &["tls-san: a\netcd-s3: true"]).unwrap();
    assert_eq!(parsed.notes.len(), 2, "{:?}", parsed.notes);

    let Ok(Command::Agent(agent)) = parse("agent", &["bind-address: 127.0.0.1"]) else {
        panic!("the address should be accepted");
    };
    assert_eq!(agent.node.kubelet_address, Some([127, 0, 0, 1].into()));
    assert!(!agent.node.bind_node_ip);
}

#[test]
fn kubelet_configuration_is_honoured_below_the_flags() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let fields = "kind: KubeletConfiguration\nmaxPods: 250\npodPidsLimit: 9\n\
                  evictionHard: {memory.available: 1Gi}\nmemorySwap: {swapBehavior: LimitedSwap}\n";
    fs::write(&file, fields).unwrap();
    let text = format!(
        "kubelet-arg: [pod-max-pids=5, config={}]",
        file.path().display()
    );

    let node = server("server", &[&text]).node;
    assert_eq!(node.max_pods, 250);
    assert_eq!(node.kubelet.value("pod-max-pids"), Some("5"));
    assert_eq!(
        node.kubelet.value("eviction-hard"),
        Some("memory.available<1Gi")
    );
    assert_eq!(node.kubelet.value("swap-behavior"), Some("LimitedSwap"));

    fs::write(&file, format!("{fields}cpuManagerPolicy: static")).unwrap();
    let error = parse("server", &[&text]).unwrap_err();
    assert!(
        error.contains("cpuManagerPolicy` is not supported"),
        "{error}"
    );
}

#[test]
fn every_honoured_flag_of_the_table_has_a_counterpart() {
    let root = Root::command();
    let server = root.find_subcommand("server").unwrap();
    let arguments = server.get_arguments().chain(root.get_arguments());
    let own = Vec::from_iter(arguments.filter_map(clap::Arg::get_long));

    for flag in FLAGS
        .iter()
        .filter(|flag| flag.treatment == Treatment::Honoured)
    {
        let target = flag.detail.unwrap_or(flag.name);
        let is_found = match target.strip_suffix('*') {
            Some(prefix) => own.iter().any(|name| name.starts_with(prefix)),
            None => own.contains(&target),
        };
        assert!(is_found, "{flag:?}");
    }
}

#[test]
fn setting_that_restricts_less_than_in_k3s_is_noted() {
    for (text, expected) in [
        ("anonymous-auth:", "has no value"),
        ("disable: servicelb", "replaces the file's list"),
    ] {
        let notes = invocation("server --disable traefik", &[text])
            .unwrap()
            .notes;
        assert!(notes.concat().contains(expected), "{text}: {notes:?}");
    }
}

#[test]
fn kubelet_of_a_server_listens_only_at_the_addresses_that_were_given() {
    for (text, expected) in [
        ("node-ip: 192.0.2.1", "[]"),
        (
            "bind-address: 127.0.0.1\nkubelet-arg: address=0.0.0.0",
            "[]",
        ),
        ("bind-address: 0.0.0.0\nnode-ip: 192.0.2.1", "[]"),
        ("bind-address: 127.0.0.1", "[127.0.0.1]"),
        (
            "kubelet-arg: [address=127.0.0.1, node-ip=192.0.2.1]\nbind-address: 127.0.0.1",
            "[127.0.0.1]",
        ),
        ("bind-address: 192.0.2.1\nnode-ip: 192.0.2.1", "[192.0.2.1]"),
        (
            "bind-address: 127.0.0.1\nnode-ip: 192.0.2.1",
            "[127.0.0.1, 192.0.2.1]",
        ),
        (
            "bind-address: 127.0.0.1\nnode-ip: 192.0.2.1\nbind-node-ip: true",
            "[192.0.2.1]",
        ),
    ] {
        let addresses = crate::node::kubelet_addresses(
            &server("server", &[text]),
            luthier_assembly::Defaults::LATEST,
        );
        assert_eq!(format!("{addresses:?}"), expected, "{text}");
    }
}

#[test]
fn each_item_that_a_replaced_list_loses_is_noted() {
    let kubelet = tempfile::NamedTempFile::new().unwrap();
    let fields = "kind: KubeletConfiguration\nregisterWithTaints: [{key: k, effect: NoExecute}]";
    fs::write(&kubelet, fields).unwrap();
    let with_fields = format!("kubelet-arg: config={}", kubelet.path().display());

    for (flag, text, lost) in [
        (
            "node-taint=a:NoSchedule",
            "node-taint: a:NoSchedule,b:NoExecute",
            "b:NoExecute",
        ),
        (
            "node-taint=a:NoSchedule",
            with_fields.as_str(),
            "k=:NoExecute",
        ),
        (
            "disable=traefik",
            "disable: [traefik, servicelb]",
            "servicelb",
        ),
        (
            "kubelet-arg=max-pods=5",
            "kubelet-arg: pod-max-pids=9",
            "pod-max-pids=9",
        ),
        (
            "kube-reserved=cpu=1",
            "kube-reserved: memory=1Gi",
            "memory=1Gi",
        ),
        (
            "kube-reserved=cpu=1",
            "kubelet-arg: kube-reserved=memory=1Gi",
            "memory=1Gi",
        ),
    ] {
        let notes = invocation(&format!("server --{flag}"), &[text])
            .unwrap()
            .notes;
        assert_lines(&notes.join("\n"), &[&format!("loses {lost}: ")]);
    }
}

#[test]
fn doctor_runs_despite_the_faults_of_a_start_and_has_them_all() {
    let parsed = invocation("doctor", &["mtu: 5\nnode-external-ip: 127.0.0.1"]).unwrap();

    assert_lines(
        &parsed.start_faults.join("\n"),
        &["line 1: `mtu`", "line 2: `node-external-ip`"],
    );
}
