//! The commands that inspect, stop and remove a cluster, and their messages when they cannot.

use crate::sandbox::Sandbox;
use std::fs;

const SERVER: &str = "luthier server -d data --disable-agent --bind-address $IP";

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no `{part}` in:\n{text}");
    }
}

#[test]
fn server_raises_its_limit_survives_a_closed_pipe_and_stops_at_the_first_down() {
    let sandbox = Sandbox::new();

    // Both outputs are a pipe without a reader. `up` is implied, and suspended as by Ctrl-Z.
    let output = sandbox.sh("exec 3> >(true); wait $!
        (ulimit -Sn 512; exec luthier --data-dir data --disable-agent --bind-address $IP --debug) >&3 2>&3 &
        server=$!
        until kubectl get --raw /readyz >/dev/null 2>&1; do kill -0 $server; sleep 0.2; done
        for command in status 'member list' 'token list' 'certificate check' 'snapshot save b.db' \
            'snapshot list --dir .' 'secrets-encrypt status' console -h --help version; do
            luthier $command >&3 2>&3
        done
        awk '/open files/ { print $4 == $5 }' /proc/$server/limits
        kill -STOP $server
        luthier down -d data >&3
        # wait returns early for a stopped process, and wait -f can lose one that exits meanwhile.
        while kill -0 $server 2>/dev/null; do sleep 0.05; done
        wait $server");

    assert_eq!(output, "1\n");
    assert_has(&sandbox.fails("luthier version >/dev/full"), &["No space"]);
}

#[test]
fn down_waits_for_a_process_that_has_already_removed_its_pid() {
    let sandbox = Sandbox::new();
    sandbox.file("data/id", "0123abcd");

    // The holder behaves as a server of an earlier release, and ends once `down` has seen that.
    let output = sandbox.sh(r#"cat >holder.sh <<'END'
        exec 3<>data/lock; flock 3; echo $$ >&3
        trap ': >data/lock; stopping=1' TERM; touch locked
        until [ "${stopping-}" ]; do sleep 0.05 3>&-; done
        sleep 0.5 3>&-; touch released
END
        bash holder.sh & until [ -e locked ]; do sleep 0.05; done
        luthier down -d data; ls released"#);

    assert_has(&output, &["stopping process", "is stopped", "released"]);
}

#[test]
fn single_server_is_shown_and_its_snapshots_are_listed_until_its_store_is_damaged() {
    let sandbox = Sandbox::new();
    let mut server = sandbox.up(&[
        "--node-name=only",
        "--runtime=process",
        "--etcd-snapshot-dir=saved",
    ]);
    sandbox.sh("luthier snapshot save saved/first; luthier snapshot save saved/second
        touch -d 2001-02-03T04:05:06Z saved/second; echo text >saved/notes; cp saved/first saved/.partial");

    let snapshots = sandbox.sh("luthier snapshot list | awk '{ print $1, $NF }' | sed s,$PWD/,,");
    assert_eq!(snapshots.lines().count(), 3, "{snapshots}");
    assert_has(
        &snapshots,
        &[
            "FILE\n2001-02-03T04:05:06Z saved/second\n",
            " saved/first\n",
        ],
    );

    // A node without container images says so, and not that the name is invalid.
    sandbox.sh("luthier kubectl run web --image=nginx -- --help
        kubectl wait pod/web --timeout=2m --for=jsonpath='{..waiting.reason}'=ErrImageUnsupported
        until kubectl get events | grep 'Warning.*a runtime other than'; do sleep 0.2; done");
    let arguments =
        sandbox.sh("unset KUBECONFIG; luthier kubectl -d data get pod web -o jsonpath={..args}");
    assert_eq!(arguments, r#"["--help"]"#);
    assert_eq!(
        sandbox.sh("luthier kubectl get pod absent || echo $?"),
        "1\n"
    );

    sandbox.sh("until luthier member list | grep 'true.* only$'; do sleep 0.2; done");
    assert_has(
        &sandbox.sh("luthier status"),
        &[
            "Servers       1: only\n",
            "Nodes         1 of 1 ready\n",
            "0 ready, 1 failing\n  1 ErrImageUnsupported: default/web: ",
            " valid; the earliest expiry is ",
            "Snapshots     2, the newest ",
        ],
    );

    let holder = format!("in use by process {}: stop that server", server.id());
    for command in ["luthier check data", "luthier member recover -d data"] {
        assert_has(&sandbox.fails(command), &[&holder]);
    }
    server.signal("TERM");
    assert!(server.wait());
    for command in ["luthier status", "luthier token list"] {
        assert_has(&sandbox.fails(command), &["o server is running in"]);
    }

    sandbox
        .sh("echo damage | dd of=$(ls data/store/log-* | sed -n 1p) bs=1 seek=1600 conv=notrunc");
    let doctor = "luthier doctor -d data --disable-agent >&2";
    for command in [
        "luthier check data",
        doctor,
        &format!("timeout 60 {SERVER}"),
    ] {
        let message = sandbox.fails(command);
        let message = Vec::from_iter(message.split_whitespace()).join(" ");
        assert_has(&message, &["may be lost", "member add", "snapshot restore"]);
    }
}

#[test]
fn server_names_where_it_listens_and_why_a_memory_store_has_no_members() {
    let sandbox = Sandbox::new();
    let port = sandbox.port(0).to_string();
    let flags = [
        "server",
        "-d",
        "data",
        "--disable-agent",
        "--store=memory",
        "--https-listen-port",
        &port,
    ];

    let server = sandbox.run("server", &flags, "kubeconfig is");

    assert_has(
        &server.log(),
        &[&format!("listening on all addresses, at port {port}")],
    );
    assert_has(
        &sandbox.fails("luthier member add"),
        &["in memory", "--store raft"],
    );
    assert_has(
        &sandbox.sh("luthier member list 2>&1"),
        &["do not use the built-in Raft"],
    );
}

#[test]
fn server_on_an_external_etcd_is_listed_and_explains_how_to_add_another() {
    let sandbox = Sandbox::new();
    let url = format!("http://{}:2379", sandbox.address);
    let flags = ["etcd", "-d", "etcd", "--listen-client-urls", &url];
    let _etcd = sandbox.run("etcd", &flags, "clients of etcd");
    let _server = sandbox.server(&["--datastore-endpoint", &url]);

    let refusal = sandbox.fails("luthier member add");

    assert_has(&refusal, &[&url, "data/pki", "--datastore-endpoint"]);
    assert!(!refusal.contains("member add"), "{refusal}");
    sandbox.sh("until luthier member list | grep \" $IP$\"; do sleep 0.2; done");
}

#[test]
fn status_counts_more_pods_than_a_page_holds_and_fits_one_screen() {
    let sandbox = Sandbox::new();
    let flags = [
        "test-server",
        "--nodes=2",
        "--image=bad,crash",
        "-o",
        "config",
    ];
    let _cluster = sandbox.run("cluster", &flags, "apiVersion");
    let deployment = |name: &str, replicas: u32, image: &str, node: &str| {
        format!(
            "---\n{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{
               replicas: {replicas}, selector: {{matchLabels: {{app: {name}}}}}, template: {{
               metadata: {{labels: {{app: {name}}}}}, spec: {{containers: [{{name: a, image: {image}}}],
               nodeSelector: {{kubernetes.io/hostname: {node}}}}}}}}}}}\n"
        )
    };
    let mut manifest =
        deployment("good", 2, "good", "node-1") + &deployment("bad", 1, "bad", "node-2");
    manifest.extend((0..20).map(|n| deployment(&format!("lost-{n}"), 26, "good", "absent")));
    sandbox.file("all.yaml", manifest);

    let screen = sandbox.sh("export KUBECONFIG=config; kubectl create --validate=false -f all.yaml >/dev/null
        until luthier status >screen && grep -q '2 ready, 521 failing' screen && grep -q '1 of 22' screen
        do sleep 1; done; cat screen");

    assert!(screen.lines().count() < 24, "{screen}");
    assert!(screen.lines().all(|line| line.len() <= 100), "{screen}");
    assert_has(
        &screen,
        &[
            "Nodes         2 of 2 ready\n",
            "  deployment default/bad: 0 of 1 pods ready\n",
            " more\nPods ",
            "  520 Unschedulable, such as default/lost-0-",
            "run this command on a server",
        ],
    );
    let full = sandbox.sh("luthier status --kubeconfig config --verbose");
    assert_eq!(full.matches("0 of 26 pods ready").count(), 20, "{full}");
}

#[test]
fn down_runs_the_hook_and_then_signals_the_pod_of_a_running_or_killed_server() {
    for before in ["true", "kill -9 $(cat data/lock)"] {
        let sandbox = Sandbox::new();
        let _server = sandbox.up(&["--keep"]);
        sandbox.sh(r#"kubectl create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  containers:
  - name: main
    image: host:/bin/sh
    command: [/bin/sh, -c, "trap 'echo term >>$PWD/seen; exit' TERM; : >$PWD/seen; sleep 600 & wait"]
    lifecycle: {preStop: {exec: {command: [/bin/sh, -c, "echo hook >>$PWD/seen"]}}}
END
            timeout 60 sh -c 'until [ -e seen ]; do sleep 0.05; done'"#);

        sandbox.sh(&format!("{before}; luthier down -d data"));
        assert_eq!(sandbox.sh("cat seen"), "hook\nterm\n", "{before}");
    }
}

#[test]
fn uninstall_removes_the_service_and_its_pods_and_the_data_only_when_asked() {
    let sandbox = Sandbox::new();
    let uninstall = "luthier uninstall --unit-dir units --no-systemctl";
    sandbox.file(
        "config.yaml",
        format!("data-dir: {}", sandbox.data().display()),
    );
    sandbox.sh("luthier install server --no-start --unit-dir units -c config.yaml");
    let mut server = sandbox.up(&["--keep"]);
    let pod = sandbox.sh(
        r#"kubectl create deployment p --image=host:/bin/sleep -- /bin/sleep 987 >&2
        kubectl rollout status deployment/p --timeout=2m >&2; cat data/id"#,
    );

    let refusal = sandbox.fails(&format!("{uninstall} --remove-data -d units"));
    assert_has(&refusal, &["the service keeps its data in"]);
    let shims = format!("grep -las '^luthier-shim.*/{pod}/' /proc/[0-9]*/cmdline | wc -l || true");
    assert_ne!(sandbox.sh(&shims), "0\n");
    let output = sandbox.sh(uninstall);
    assert_has(&output, &["the data is kept"]);
    assert!(!output.contains("rejoin"), "{output}");

    assert!(server.wait());
    assert_eq!(sandbox.sh(&shims), "0\n");
    assert_eq!(sandbox.sh("ls units"), "");
    sandbox.sh("luthier check data");

    assert_has(
        &sandbox.fails(&format!("{uninstall} --remove-data")),
        &["no service is installed"],
    );
    sandbox.file("other/file", "");
    let refusal = sandbox.fails(&format!("{uninstall} --remove-data -d other"));
    assert_has(&refusal, &["not a Luthier data directory"]);
    sandbox.sh(&format!(
        "ln -s ../other data/manifests; {uninstall} --remove-data -d data; ls other/file"
    ));
    assert_eq!(sandbox.sh("find data -mindepth 1"), "data/manifests\n");

    for name in ["id", "pki/key", "manifests/app.yaml", "photos/a"] {
        sandbox.file(&format!("shared/{name}"), "0123abcd");
    }
    let output = sandbox.sh(&format!("{uninstall} --remove-data -d shared"));
    assert_has(&output, &["did not create", "photos", "pki/key"]);
    assert_eq!(sandbox.sh("ls shared"), "manifests\nphotos\npki\n");

    for name in ["id", "pki/node-a"] {
        sandbox.file(&format!("joined/{name}"), "0123abcd");
    }
    let output = sandbox.sh(&format!("{uninstall} -d joined"));
    assert_has(&output, &["--remove-data", "keys", "can rejoin"]);

    sandbox.file("units/luthier.service", "[Unit]");
    assert_has(
        &sandbox.fails(uninstall),
        &["not written by `luthier install`"],
    );
}

#[test]
fn uninstall_stops_the_unit_first_and_deletes_nothing_below_a_mount() {
    let sandbox = Sandbox::new();
    sandbox.file(
        "bin/systemctl",
        "#!/bin/sh\necho \"$* with $(ls units | wc -l) files\" >>calls",
    );
    sandbox.file("the data/id", "0123abcd");
    sandbox.sh("mkdir 'the data/storage'");
    sandbox.file("disk/precious", "");
    sandbox.file(
        "machine.sh",
        "mount -t tmpfs none /run; mkdir -p /run/systemd/system; chmod +x bin/systemctl
        luthier install server --no-start --unit-dir units -d 'the data'
        mount --bind disk 'the data/storage'
        luthier uninstall --unit-dir units --remove-data 2>refusal && exit 1
        umount 'the data/storage'; rm calls
        luthier uninstall --unit-dir units --remove-data",
    );

    sandbox.sh("unshare --mount bash -eu machine.sh; ls disk/precious");

    let read = |name| fs::read_to_string(sandbox.path().join(name)).unwrap();
    assert_has(&read("refusal"), &["storage is a mount point"]);
    assert_eq!(
        read("calls"),
        "disable --now luthier.service with 2 files\ndaemon-reload with 0 files\n"
    );
    assert!(!sandbox.path().join("the data").exists());
}
