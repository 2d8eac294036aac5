use super::*;
use crate::cli::Root;
use clap::CommandFactory;
use std::collections::BTreeSet;

/// Returns the words for clap, or the error.
fn sorted(table: &'static str, line: &str) -> String {
    match sort(table, &Vec::from_iter(line.split(' ').map(OsString::from))) {
        Ok(sorted) => sorted.words.join(OsStr::new(" ")).into_string().unwrap(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn flag_is_listed_once_and_is_honoured_exactly_if_clap_has_it() {
    let mut root = Root::command();
    root.build();
    for (program, table) in [("kube-apiserver", API_SERVER), ("etcd", ETCD)] {
        let mut defined = BTreeSet::new();
        for argument in root.find_subcommand(program).unwrap().get_arguments() {
            defined.extend(argument.get_long());
            defined.extend(argument.get_all_aliases().unwrap_or_default());
        }

        let mut seen = BTreeSet::new();
        for flag in parse_table(table).unwrap() {
            let name = flag.name;
            let is_honoured = matches!(flag.treatment, Treatment::Honoured { .. });
            assert_eq!(is_honoured, defined.contains(name), "{program} --{name}");
            assert!(seen.insert(name), "{program} --{name} is listed twice");
        }
    }
}

#[test]
fn only_honoured_and_unknown_flags_reach_clap_in_every_form_of_go() {
    for (table, line, expected) in [
        (
            API_SERVER,
            "-v 2 -v3 -v=4 --profiling --nodes 1",
            "--nodes 1",
        ),
        (
            API_SERVER,
            "--event_ttl 2h --secure_port 1",
            "--secure-port=1",
        ),
        (API_SERVER, "--anonymous-auth=F", "--anonymous-auth=false"),
        (
            API_SERVER,
            "--anonymous-auth false",
            "--anonymous-auth false",
        ),
        (API_SERVER, "--allow-privileged=0 --allow-privileged", ""),
        (API_SERVER, "--service-account-max-token-expiration=0s", ""),
        (API_SERVER, "--token-auth-file= --tls-cipher-suites=", ""),
        (
            API_SERVER,
            "--client-ca-file= --client-ca-file=a",
            "--client-ca-file=a",
        ),
        (
            API_SERVER,
            "--runtime-config=v1=false --runtime-config=",
            "--runtime-config=v1=false --runtime-config=",
        ),
        (API_SERVER, "--audit-log-path - --audit-log-maxage=1", ""),
        (ETCD, "-name a -snapshot-count 5 -d x", "--name=a -d x"),
        (ETCD, "--quota-backend-bytes -1", "--quota-backend-bytes=-1"),
        (ETCD, "--debug=false --cors=* --typo", "--typo"),
    ] {
        assert_eq!(sorted(table, line), expected, "{line}");
    }
}

#[test]
fn refused_or_malformed_value_is_an_error_with_the_flag_and_the_reason() {
    for (table, line, expected) in [
        (API_SERVER, "--audit-log-format=legacy", "(accepted: json)"),
        (API_SERVER, "--enable-logs-handler", "are not served"),
        (API_SERVER, "--event-ttl=soon", "expected a duration"),
        (API_SERVER, "--profiling=maybe", "expected true or false"),
        (ETCD, "--election-timeout=1s", "expected an integer"),
        (ETCD, "--log-level --client-cert-auth", "needs a value"),
        (ETCD, "--client-crl-file=crl.pem", "every certificate"),
    ] {
        let error = sorted(table, line);
        let flag = line.split(['=', ' ']).next().unwrap();
        assert!(error.contains(flag) && error.contains(expected), "{error}");
    }
}
