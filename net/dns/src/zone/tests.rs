use super::*;
use hickory_proto::{op::ResponseCode, rr::RecordType};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn zone() -> Zone {
    let zone = Zone::new("Cluster.Local.").unwrap();
    let ports = [Port::new("http", "TCP", 80), Port::new("dns", "UDP", 53)];
    let web = Service::cluster_ip([ip("10.43.0.7"), ip("fd43::7")], ports);
    let web = web.with_endpoints([Endpoint::new(ip("10.42.0.9"), [])]);
    let plain = Service::cluster_ip([ip("10.43.0.8")], [Port::new("", "TCP", 81)]);
    let endpoint = |address| Endpoint::new(ip(address), [Port::new("peer", "TCP", 7000)]);
    let db = Service::headless([
        endpoint("10.42.0.1").with_hostname("db-0"),
        endpoint("10.42.0.1").with_hostname("db-0"),
        endpoint("fd42::1").with_hostname("db-0"),
        endpoint("10.42.0.2"),
    ]);
    let services = [
        ("web", web),
        ("plain", plain),
        ("db", db),
        ("empty", Service::headless([])),
        ("ext", Service::external_name("www.example.test")),
    ];
    for (name, service) in services {
        zone.set("a", name, service).unwrap();
    }
    zone
}

/// Returns the data of the answers, or the kind of the negative answer. `Z` stands for the origin.
fn ask(zone: &Zone, question: &str) -> String {
    let (name, kind) = question.split_once(' ').unwrap();
    let name = Name::from_ascii(format!("{}.", name.replace('Z', "cluster.local"))).unwrap();
    let Some(answer) = zone.lookup(&name, kind.parse().unwrap(), 0) else {
        return "forwarded".into();
    };
    let soa = answer.authorities.iter();
    let soa = soa.filter(|r| r.record_type() == RecordType::SOA).count();
    match (answer.code, answer.answers.len(), soa) {
        (ResponseCode::NXDomain, 0, 1) => "NXDOMAIN".into(),
        (ResponseCode::NoError, 0, 1) => "NODATA".into(),
        (ResponseCode::ServFail, 0, 0) => "SERVFAIL".into(),
        (ResponseCode::NoError, _, 0) => {
            let data = Vec::from_iter(answer.answers.iter().map(|r| r.data.to_string()));
            data.join(", ").replace("cluster.local.", "Z")
        }
        other => panic!("{question}: {other:?}"),
    }
}

fn check(zone: &Zone, cases: &[(&str, &str)]) {
    for (question, expected) in cases {
        assert_eq!(ask(zone, question), *expected, "{question}");
    }
}

#[test]
fn reverse_lookup_of_a_cluster_ip_ignores_endpoints_with_that_address() {
    let zone = zone();
    let address = ip("10.43.0.10");
    let question = "10.0.43.10.in-addr.arpa PTR";
    let other = Service::headless([Endpoint::new(address, []).with_hostname("ns")]);
    zone.set("a", "other", other).unwrap();

    zone.set(
        "kube-system",
        "kube-dns",
        Service::cluster_ip([address], []),
    )
    .unwrap();
    assert_eq!(ask(&zone, question), "kube-dns.kube-system.svc.Z");

    zone.remove("kube-system", "kube-dns");
    assert_eq!(ask(&zone, question), "ns.other.a.svc.Z");
}

#[test]
fn records_follow_the_specification() {
    let zone = zone();
    zone.set_synced();
    let v6_reverse = format!("7.{}3.4.d.f.ip6.arpa PTR", "0.".repeat(27));
    let peers = "0 100 7000 10-42-0-2.db.a.svc.Z, 0 100 7000 db-0.db.a.svc.Z";
    let cases = [
        ("dns-version.Z TXT", "1.1.0"),
        ("web.a.svc.Z A", "10.43.0.7"),
        ("WeB.A.SVC.cLuster.LOCAL A", "10.43.0.7"),
        ("web.a.svc.Z AAAA", "fd43::7"),
        ("_http._tcp.web.a.svc.Z SRV", "0 100 80 web.a.svc.Z"),
        ("_DNS._udp.web.a.svc.Z SRV", "0 100 53 web.a.svc.Z"),
        ("plain.a.svc.Z SRV", "0 100 81 plain.a.svc.Z"),
        ("10-42-0-9.web.a.svc.Z A", "10.42.0.9"),
        ("7.0.43.10.in-addr.arpa PTR", "web.a.svc.Z"),
        ("7.0.43.10.IN-ADDR.ARPA PTR", "web.a.svc.Z"),
        (&v6_reverse, "web.a.svc.Z"),
        ("db.a.svc.Z A", "10.42.0.1, 10.42.0.2"),
        ("db.a.svc.Z AAAA", "fd42::1"),
        ("db-0.db.a.svc.Z A", "10.42.0.1"),
        ("db-0.db.a.svc.Z AAAA", "fd42::1"),
        ("10-42-0-2.db.a.svc.Z A", "10.42.0.2"),
        ("_peer._tcp.db.a.svc.Z SRV", peers),
        ("db.a.svc.Z SRV", peers),
        ("1.0.42.10.in-addr.arpa PTR", "db-0.db.a.svc.Z"),
        ("2.0.42.10.in-addr.arpa PTR", "10-42-0-2.db.a.svc.Z"),
        ("ext.a.svc.Z CNAME", "www.example.test."),
        ("ext.a.svc.Z A", "www.example.test."),
        ("1-2-3-4.any.pod.Z A", "1.2.3.4"),
        ("fd42--9.any.pod.Z AAAA", "fd42::9"),
    ];
    check(&zone, &cases);
}

#[test]
fn name_without_the_type_is_nodata_and_unknown_name_is_nxdomain() {
    let zone = zone();
    zone.set_synced();
    let nodata = [
        "Z A",
        "svc.Z A",
        "a.svc.Z A",
        "pod.Z A",
        "a.pod.Z A",
        "dns-version.Z A",
        "plain.a.svc.Z AAAA",
        "web.a.svc.Z MX",
        "_tcp.web.a.svc.Z SRV",
        "_http._tcp.web.a.svc.Z A",
        "1-2-3-4.a.pod.Z AAAA",
    ];
    check(&zone, &nodata.map(|question| (question, "NODATA")));
    let nxdomain = [
        "web.Z A",
        "b.svc.Z A",
        "web.b.svc.Z A",
        "empty.a.svc.Z A",
        "db-1.db.a.svc.Z A",
        "x.ext.a.svc.Z A",
        "_tcp.plain.a.svc.Z SRV",
        "_._tcp.plain.a.svc.Z SRV",
        "_http._udp.web.a.svc.Z SRV",
        "web.a.svc.Z.a.svc.Z A",
        "1-2-3-256.a.pod.Z A",
        "*.a.svc.Z A",
    ];
    check(&zone, &nxdomain.map(|question| (question, "NXDOMAIN")));
    let forwarded = [
        "example.test A",
        "xZ A",
        "9.0.42.10.in-addr.arpa PTR",
        "0.43.10.in-addr.arpa PTR",
    ];
    check(&zone, &forwarded.map(|question| (question, "forwarded")));
}

#[test]
fn unknown_name_is_servfail_before_the_first_sync() {
    let cases = [
        ("other.a.svc.Z A", "SERVFAIL"),
        ("b.svc.Z A", "SERVFAIL"),
        ("1.0.43.10.in-addr.arpa PTR", "SERVFAIL"),
        ("dns-version.Z TXT", "1.1.0"),
        ("example.test A", "forwarded"),
    ];
    check(&zone(), &cases);
}

#[test]
fn replaced_and_removed_services_leave_no_records() {
    let zone = zone();
    zone.set_synced();
    // The address moves to another Service before the first is removed.
    let moved = Service::cluster_ip([ip("10.43.0.7")], []);
    zone.set("b", "new", moved).unwrap();
    for name in ["web", "plain", "ext"] {
        zone.remove("a", name);
    }
    zone.set("a", "db", Service::headless([])).unwrap();
    let cases = [
        ("7.0.43.10.in-addr.arpa PTR", "new.b.svc.Z"),
        ("db-0.db.a.svc.Z A", "NXDOMAIN"),
        ("a.svc.Z A", "NXDOMAIN"),
    ];
    check(&zone, &cases);
    assert_eq!(zone.read().pointers.len(), 1);
}

#[test]
fn invalid_names_are_rejected_with_the_rule() {
    let long = vec!["a".repeat(61); 4].join(".");
    for domain in ["", ".", "a..b", "a b", &"a".repeat(64), &long] {
        let error = Zone::new(domain).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{domain}");
    }
    let zone = zone();
    zone.set_synced();
    let error = zone.set("a", "web", Service::external_name("a..b"));
    let expected =
        "`a..b` is not a valid DNS name: a label has 1 to 63 letters, digits, `-` or `_`";
    let error = error.unwrap_err();
    assert_eq!(error.to_string(), "`a..b` is not a valid DNS name");
    assert_eq!(luthier_env::error_chain(&error), expected);
    check(&zone, &[("web.a.svc.Z A", "NXDOMAIN")]);
}
