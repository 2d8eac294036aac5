//! The server's responses as `dig` reads them.
#![allow(clippy::unwrap_used, reason = "tests")]

use luthier_env::Env;
use luthier_lab::require;
use luthier_net_dns::{Endpoint, Options, Port, Server, Service, Zone};
use std::net::IpAddr;

fn zone() -> Zone {
    let http = || [Port::new("http", "TCP", 80)];
    let web = Service::cluster_ip([[10, 43, 0, 7].into()], http());
    let addresses = (0..3000_u16).map(|n| IpAddr::from([10, 42, (n >> 8) as u8, n as u8]));
    let big = Service::headless(addresses.map(|address| Endpoint::new(address, http())));

    let zone = Zone::new("cluster.local").unwrap();
    zone.set("a", "web", web).unwrap();
    zone.set("a", "big", big).unwrap();
    zone.set_synced();
    zone
}

#[tokio::test]
async fn dig_reads_answers_over_udp_and_tcp() {
    let program = require::program("dig");
    let options = Options::new(([127, 0, 0, 1], 0).into());
    let server = Server::start(&Env::real(), zone(), options).await.unwrap();
    let cases = [
        (
            "WEB.a.svc.cluster.local",
            "WEB.a.svc.cluster.local. 5 IN A 10.43.0.7",
        ),
        ("+tcp web.a.svc.cluster.local", "flags: qr aa rd ra;"),
        ("+dnssec web.a.svc.cluster.local", "flags: do; udp: 1232"),
        ("-x 10.43.0.7", "5 IN PTR web.a.svc.cluster.local."),
        ("dns-version.cluster.local TXT", "IN TXT \"1.1.0\""),
        (
            "_http._tcp.web.a.svc.cluster.local SRV",
            "IN SRV 0 100 80 web.a.svc.cluster.local.",
        ),
        (
            "no.a.svc.cluster.local",
            "cluster.local. 5 IN SOA ns.dns.cluster.local.",
        ),
        ("big.a.svc.cluster.local", "ANSWER: 3000,"),
        (
            "+edns=1 +noednsnegotiation web.a.svc.cluster.local",
            "status: BADVERS",
        ),
        (". NS", "status: SERVFAIL"),
    ];
    for (arguments, expected) in cases {
        let mut dig = tokio::process::Command::new(&program);
        dig.args(["-r", "@127.0.0.1", "-p", &server.port().to_string()]);
        let output = dig.args(arguments.split(' ')).output().await.unwrap();
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        let output = Vec::from_iter(output.split_whitespace()).join(" ");
        assert!(output.contains(expected), "{arguments}: {output}");
        assert!(!output.contains("extra bytes") && !output.contains("malformed"));
    }
}
