//! The answers of a customized server.

use super::{
    forwarding::{Mock, address},
    *,
};
use crate::ZoneFile;
use std::collections::BTreeMap;

const HOSTS: &str = "hosts {
    192.0.2.7 db.corp.test db
    2001:db8::8 v6.corp.test
    ttl 60
    fallthrough
}";

fn texts(texts: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = texts.iter().map(|&(key, text)| (key.into(), text.into()));
    owned.collect()
}

/// Starts a server whose upstream answers every name with 192.0.2.1.
async fn serve(zone: &Zone) -> Server {
    let options = loopback().with_upstreams([Mock::working().address]);
    let started = Server::start(&Env::real(), zone.clone(), options).await;
    started.unwrap()
}

async fn customized(with: &[(&str, &str)]) -> Server {
    let zone = zone();
    zone.customize(texts(with), &[]).unwrap();
    serve(&zone).await
}

/// Returns the name and the value of each record of a NOERROR response.
async fn records(server: &Server, name: &str, kind: RecordType) -> Vec<String> {
    let response = send(server, &query(name, kind)).await;
    assert_eq!(response.response_code, ResponseCode::NoError, "{name}");
    let all = response.answers.iter().chain(&response.additionals);
    all.map(|r| format!("{} {}", r.name, r.data)).collect()
}

#[tokio::test]
async fn host_entry_has_its_addresses_and_pointers_and_no_other_records() {
    luthier_lab::pace_clock!();
    let server = customized(&[("a.override", HOSTS)]).await;

    let response = send(&server, &query("DB.corp.test.", RecordType::A)).await;
    assert_eq!(
        response.answers[0].to_string(),
        "DB.corp.test. 60 IN A 192.0.2.7"
    );
    for (name, kind) in [
        ("db.corp.test.", RecordType::AAAA),
        ("db.corp.test.", RecordType::MX),
        ("v6.corp.test.", RecordType::A),
    ] {
        assert!(records(&server, name, kind).await.is_empty());
    }

    let reverse = "7.2.0.192.in-addr.arpa.";
    let expected = [format!("{reverse} db.corp.test."), format!("{reverse} db.")];
    assert_eq!(records(&server, reverse, RecordType::PTR).await, expected);
    assert_eq!(
        ask(&server, "other.corp.test.").await,
        found(&["192.0.2.1"])
    );
}

#[tokio::test]
async fn names_of_a_search_path_do_not_exist_in_the_cluster_or_in_a_closed_zone() {
    luthier_lab::pace_clock!();
    let corp = "corp.test local {
        hosts /etc/coredns/custom/corp.hosts {
            fallthrough open.corp.test
        }
    }";
    let file = "192.0.2.7 db.corp.test";
    let server = customized(&[("a.server", corp), ("corp.hosts", file)]).await;

    for missing in ["db.corp.test.a.svc.cluster.local.", "www.test.corp.test."] {
        assert_eq!(ask(&server, missing).await.0, ResponseCode::NXDomain);
    }
    assert_eq!(ask(&server, "db.corp.test.").await, found(&["192.0.2.7"]));
    assert_eq!(
        ask(&server, "a.open.corp.test.").await,
        found(&["192.0.2.1"])
    );
    assert_eq!(ask(&server, WEB).await, found(&["10.43.0.7"]));
}

#[tokio::test]
async fn rewritten_answer_has_the_asked_name() {
    luthier_lab::pace_clock!();
    let rules = r"
        rewrite name exact.test web.a.svc.cluster.local
        rewrite name suffix .suffix.test .a.svc.cluster.local
        rewrite name prefix old web
        rewrite name substring .part. .a.svc.
        rewrite stop {
            name regex (.*)\.regex\.test {1}.a.svc.cluster.local
            answer name (.*)\.a\.svc\.cluster\.local {1}.regex.test
        }
        rewrite continue name first.test second.test
        rewrite name second.test db.corp.test
        rewrite name db.corp.test www.example.test";
    let server = customized(&[("a.override", rules), ("b.override", HOSTS)]).await;

    for (name, address) in [
        ("Exact.test.", "10.43.0.7"),
        ("web.suffix.test.", "10.43.0.7"),
        ("old.a.svc.cluster.local.", "10.43.0.7"),
        ("web.part.cluster.local.", "10.43.0.7"),
        ("web.regex.test.", "10.43.0.7"),
        // The first name that a resolver tries with `ndots:5`.
        ("web.regex.test.a.svc.cluster.local.", "10.43.0.7"),
        ("first.test.", "192.0.2.7"),
        ("db.corp.test.", "192.0.2.1"),
    ] {
        let answers = send(&server, &query(name, RecordType::A)).await.answers;
        assert_eq!(answers[0].name.to_ascii(), name);
        assert_eq!(answers[0].data.to_string(), address);
    }
    assert_eq!(
        ask(&server, "no.suffix.test.").await.0,
        ResponseCode::NXDomain
    );
}

#[tokio::test]
async fn answer_rules_map_targets_and_keep_a_chain_whole() {
    luthier_lab::pace_clock!();
    let rules = r"
        rewrite name suffix .auto.test .a.svc.cluster.local answer auto
        rewrite name suffix .own.test .a.svc.cluster.local answer value ^(\w+)\. {1}.value.test";
    let server = customized(&[("a.override", rules)]).await;

    let chain = records(&server, "inside.auto.test.", RecordType::A).await;
    assert_eq!(
        chain,
        [
            "inside.auto.test. web.auto.test.",
            "web.auto.test. 10.43.0.7"
        ]
    );
    let auto = records(&server, "web.auto.test.", RecordType::SRV).await;
    assert_eq!(
        auto,
        [
            "web.auto.test. 0 100 80 web.auto.test.",
            "web.auto.test. 10.43.0.7"
        ]
    );
    let own = records(&server, "web.own.test.", RecordType::SRV).await;
    assert_eq!(own[0], "web.own.test. 0 100 80 web.value.test.");
}

#[tokio::test]
async fn rewrite_into_a_cycle_or_an_overlong_name_gives_servfail() {
    luthier_lab::pace_clock!();
    let rules = r"
        rewrite name www.example.test outside.a.svc.cluster.local
        rewrite name regex (.*)\.long\.test {1}{1}.test";
    let server = customized(&[("a.override", rules)]).await;

    let long = format!("{}.long.test.", "x".repeat(40));
    for name in ["www.example.test.", &long] {
        assert_eq!(ask(&server, name).await, (ResponseCode::ServFail, vec![]));
    }
}

#[tokio::test]
async fn longest_stub_domain_gets_the_query() {
    luthier_lab::pace_clock!();
    let outer = Mock::start(|query, _| vec![address(query, 2)]).address;
    let inner = Mock::start(|query, _| vec![address(query, 3)]).address;
    let servers = format!(
        "example.test:53 {{
            errors
            cache 7
            forward . {outer} {{
                except public.example.test
            }}
        }}
        lab.example.test {{
            rewrite name alias.lab.example.test elsewhere.test
            forward . {inner}
        }}"
    );
    let overrides = format!("forward consul {inner}\nrewrite name short.test a.example.test");
    let server = customized(&[("a.server", &servers), ("a.override", &overrides)]).await;

    for (name, address) in [
        ("example.test.", "192.0.2.2"),
        ("a.LAB.example.test.", "192.0.2.3"),
        ("alias.lab.example.test.", "192.0.2.3"),
        ("elsewhere.test.", "192.0.2.1"),
        ("notexample.test.", "192.0.2.1"),
        ("a.public.example.test.", "192.0.2.1"),
        ("web.service.consul.", "192.0.2.3"),
        ("short.test.", "192.0.2.2"),
    ] {
        assert_eq!(ask(&server, name).await, found(&[address]), "{name}");
    }
    let external = ask(&server, "outside.a.svc.cluster.local.").await;
    assert_eq!(external, found(&["www.example.test.", "192.0.2.2"]));
    let capped = send(&server, &query("b.example.test.", RecordType::A)).await;
    assert_eq!(capped.answers[0].ttl, 7);
}

#[tokio::test]
async fn policy_decides_which_name_server_is_asked_first() {
    luthier_lab::pace_clock!();
    let first = Mock::start(|query, _| vec![address(query, 2)]).address;
    let second = Mock::start(|query, _| vec![address(query, 3)]).address;
    let policies = ["sequential", "round_robin", "random"];
    let text = policies.map(|policy| {
        let zone = policy.replace('_', "-");
        format!("forward {zone} {first} {second} {{\npolicy {policy}\nhealth_check 5s no_rec\n}}\n")
    });
    let server = customized(&[("a.override", &text.concat())]).await;

    let mut orders = [const { String::new() }; 3];
    for number in 0..40 {
        for (policy, order) in policies.iter().zip(&mut orders) {
            let name = format!("n{number}.{}.", policy.replace('_', "-"));
            let is_first = ask(&server, &name).await == found(&["192.0.2.2"]);
            order.push(if is_first { '1' } else { '2' });
        }
    }

    let [sequential, round_robin, random] = orders;
    assert_eq!(sequential, "1".repeat(40));
    assert_eq!(round_robin, "12".repeat(20));
    assert!(random.contains('1') && random.contains('2'), "{random}");
    assert_ne!(random, round_robin);
}

#[tokio::test]
async fn force_tcp_sends_no_datagram_and_takes_precedence_over_prefer_udp() {
    luthier_lab::pace_clock!();
    let stub = Mock::start(|query, _| vec![address(query, 2)]);
    let text = format!(
        "forward corp.test {} {{\nforce_tcp\nprefer_udp\n}}",
        stub.address
    );
    let server = customized(&[("a.override", &text)]).await;

    assert_eq!(ask(&server, "a.corp.test.").await, found(&["192.0.2.2"]));
    assert_eq!(stub.queries(), 0);
}

#[tokio::test]
async fn loadbalance_varies_the_first_forwarded_address() {
    luthier_lab::pace_clock!();
    let two = Mock::start(|query, _| {
        let mut response = address(query, 2);
        response.answers.extend(address(query, 3).answers);
        vec![response]
    });
    let zone = zone();
    let text = format!("loadbalance\nforward . {}", two.address);
    zone.customize(texts(&[("a.override", &text)]), &[])
        .unwrap();
    // A stub needs no upstream of the server's own.
    let server = Server::start(&Env::real(), zone, loopback()).await.unwrap();

    for (id, first) in [(0, "192.0.2.2"), (1, "192.0.2.3")] {
        let mut query = query("a.test.", RecordType::A);
        query.metadata.id = id;
        assert_eq!(
            send(&server, &query).await.answers[0].data.to_string(),
            first
        );
    }
}

#[tokio::test]
async fn change_is_seen_by_the_next_query_and_a_mistake_changes_nothing() {
    luthier_lab::pace_clock!();
    let zone = zone();
    let server = serve(&zone).await;
    let stub = Mock::start(|query, _| vec![address(query, 2)]);
    let forward = format!("forward corp.test {}", stub.address);
    let moved = HOSTS.replace("192.0.2.7", "192.0.2.8");

    for (text, is_valid, address) in [
        ("", true, "192.0.2.1"),
        (forward.as_str(), true, "192.0.2.2"),
        (HOSTS, true, "192.0.2.7"),
        ("hosts {", false, "192.0.2.7"),
        (moved.as_str(), true, "192.0.2.8"),
        ("", true, "192.0.2.1"),
    ] {
        let result = zone.customize(texts(&[("a.override", text)]), &[]);
        assert_eq!(result.is_ok(), is_valid);
        assert_eq!(ask(&server, "db.corp.test.").await, found(&[address]));
    }

    // The same stub is asked again, although its first answer has not expired.
    let asked = stub.queries();
    zone.customize(texts(&[("a.override", &forward)]), &[])
        .unwrap();
    ask(&server, "db.corp.test.").await;
    assert!(stub.queries() > asked);
}

#[tokio::test]
async fn last_valid_customization_is_restored_until_it_is_removed() {
    luthier_lab::pace_clock!();
    let env = Env::real();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("records");
    let stopped = Cancel::new();
    stopped.cancel();

    // Each round is a process that restores the file, is given the texts, and saves.
    for (given, restored) in [
        (texts(&[("a.override", HOSTS)]), "192.0.2.1"),
        (texts(&[("a.override", "hosts {")]), "192.0.2.7"),
        (texts(&[]), "192.0.2.7"),
        (texts(&[]), "192.0.2.1"),
    ] {
        let zone = Zone::new("cluster.local").unwrap();
        let file = ZoneFile::restore(&env, &path, zone.clone()).await;
        let server = serve(&zone).await;
        assert_eq!(ask(&server, "db.corp.test.").await, found(&[restored]));

        let _refused = zone.customize(given, &[]);
        file.keep_saved(&env, stopped.clone()).await;
    }
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn saved_customization_is_read_only_in_its_version() {
    luthier_lab::pace_clock!();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("records");
    let first = r#"{"magic":"luthier-dns-customization","version":1,"features":[],
        "texts":{"a.override":"hosts {\n192.0.2.7 db\nfallthrough\n}"}}"#;
    let newer = first.replace(":1,", ":2,");

    for (content, address) in [
        (first, "192.0.2.7"),
        (newer.as_str(), "192.0.2.1"),
        (&first[..80], "192.0.2.1"),
    ] {
        std::fs::write(directory.path().join("records.custom"), content).unwrap();
        let zone = Zone::new("cluster.local").unwrap();
        ZoneFile::restore(&Env::real(), &path, zone.clone()).await;
        assert_eq!(ask(&serve(&zone).await, "db.").await, found(&[address]));
    }
}
