//! The flags of envtest's programs: against the help of the real ones, and in effect.

use super::ENVTEST;
use crate::sandbox::Sandbox;
use luthier_lab::require;
use std::collections::BTreeMap;

const API_SERVER_FLAGS: &str =
    include_str!("../../../../../core/cli/src/envtest/kube_apiserver_flags.txt");
const ETCD_FLAGS: &str = include_str!("../../../../../core/cli/src/envtest/etcd_flags.txt");
const GATES: &str = include_str!("../../../../../core/cli/src/kube_apiserver/gates.txt");

/// Returns the first word of each line, with the word that follows after one space.
fn first_words<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, &'a str> {
    let pairs = lines.map(|line| {
        let mut words = line.split(' ');
        (words.next().unwrap(), words.next().unwrap_or_default())
    });
    pairs.collect()
}

/// Asserts that `table` has each flag of a help text, and takes the same ones for booleans.
fn assert_lists_flags(table: &str, help: &str, indent: usize, marks_of_booleans: &[&str]) {
    let known = first_words(table.lines());
    let flags = help
        .lines()
        .filter_map(|line| line.get(indent..)?.strip_prefix("--"));
    let mut flags = first_words(flags);
    flags.retain(|name, _| !["help", "version"].contains(name));
    assert!(flags.len() > 60, "{help}");

    for (name, mark) in flags {
        assert!(known.contains_key(name), "--{name} is not in the table");
        let is_boolean = ["bool", "switch"].contains(&known[name]);
        assert_eq!(is_boolean, marks_of_booleans.contains(&mark), "--{name}");
    }
}

#[test]
fn every_flag_gate_and_plugin_in_the_help_of_the_real_programs_is_known() {
    let sandbox = Sandbox::new();
    require::programs(&["etcd-3.4", "etcd-3.5", "kube-apiserver"]);
    for etcd in ["etcd-3.4", "etcd-3.5"] {
        let help = sandbox.sh(&format!("{etcd} --help 2>&1"));
        assert_lists_flags(ETCD_FLAGS, &help, 2, &["'true'", "'false'"]);
    }
    let help = sandbox.sh("kube-apiserver --help");
    assert_lists_flags(API_SERVER_FLAGS, &help, 6, &[""]);

    let known = first_words(GATES.lines());
    let gates = help
        .lines()
        .filter_map(|line| line.trim().strip_prefix("kube:")?.split_once('='));
    let unknown = gates
        .map(|(name, _)| name)
        .filter(|name| !known.contains_key(name));
    // That one is refused with either value.
    assert_eq!(Vec::from_iter(unknown), ["AllBeta"]);

    // The names of plugins are checked before the certificate is read.
    let (_, plugins) = help.split_once("list of admission plugins: ").unwrap();
    let plugins = plugins.split('.').next().unwrap().replace(' ', "");
    let error = sandbox.fails(&format!(
        "luthier kube-apiserver --etcd-servers=http://127.0.0.1:0 --cert-dir=absent \
         --disable-admission-plugins={plugins}"
    ));
    assert!(error.contains("absent/apiserver.crt"), "{error}");
}

#[test]
fn flags_of_public_suites_start_the_programs_and_take_effect() {
    let suite = r#"
        export KUBEBUILDER_ASSETS=$(luthier envtest assets)
        authority proxy-ca
        issue proxy proxy-ca /CN=aggregator extendedKeyUsage=clientAuth
        for name in client-ca proxy-ca; do cat $name.key $name.crt >$name.pem; done
        start_etcd --election-timeout 5000 --heartbeat-interval=500 --auto-compaction-retention=1
        start_api --max-mutating-requests-inflight=400 --delete-collection-workers=10 \
            --audit-log-format=json --endpoint-reconciler-type=none --etcd-prefix=/one \
            --feature-gates=APIServerIdentity=false,kube:WatchList=false \
            --enable-admission-plugins=OwnerReferencesPermissionEnforcement \
            --api-audiences=first,second --default-not-ready-toleration-seconds=7 \
            --proxy-client-cert-file=proxy.crt --proxy-client-key-file=proxy.key \
            --requestheader-client-ca-file=proxy-ca.pem --requestheader-allowed-names=aggregator \
            --requestheader-group-headers=X-Remote-Group --client-ca-file=client-ca.pem
        status() { curl --noproxy '*' -sk -o body -w '%{http_code}' "https://$IP:6443/api/v1/$1" "${@:2}"; }
        status_as() { status "${@:2}" --cert "$1.crt" --key "$1.key"; }

        is 404 "$(status_as admin namespaces/default/endpoints/kubernetes)"
        is 422 "$(status_as admin 'pods?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan')"
        is 7 "$(as admin run a --image=a -o 'jsonpath={.spec.tolerations[0].tolerationSeconds}')"

        as admin create serviceaccount op
        is 403 "$(status pods --oauth2-bearer "$(as admin create token op --audience second)")"
        is 401 "$(status pods --oauth2-bearer "$(as admin create token op --audience third)")"

        # Only the proxy names users, and aggregated servers can learn to trust it, but get no key.
        add_user alice /CN=aggregator
        headers=(-H 'X-Remote-User: bob' -H 'X-Remote-Group: system:masters')
        is 200 "$(status_as proxy pods "${headers[@]}")"
        is 403 "$(status_as alice pods "${headers[@]}")"
        is "[\"aggregator\"]$(cat proxy-ca.crt)" "$(as admin get -n kube-system \
            configmap/extension-apiserver-authentication \
            -o 'jsonpath={.data.requestheader-allowed-names}{.data.requestheader-client-ca-file}')"
        is "$(cat client-ca.crt)" "$(as admin get -n kube-system \
            configmap/extension-apiserver-authentication -o 'jsonpath={.data.client-ca-file}')"

        stop $api; start_api --enable-priority-and-fairness=false
        is 404 "$(status_as admin namespaces/default/pods/a)"
        stop $api; start_api --etcd-prefix=one/
        as admin delete pod a
        stop $api; stop $etcd
    "#;
    Sandbox::new().sh(&format!("{ENVTEST}\n{suite}"));
}
