//! The texts that are refused. `server::tests::customization` has the effects of the others.

use super::*;
use proptest::prelude::*;

fn customize(key: &str, text: &str) -> Result<bool, CustomizationError> {
    let texts = [(key.to_owned(), text.to_owned())];
    let zone = Zone::new("cluster.local").unwrap();
    zone.customize(texts.into(), &[[10, 43, 0, 10].into()])
}

/// Checks each text against the line and a part of the cause of its error.
fn assert_refused(key: &str, cases: &[(&str, usize, &str)]) {
    for (text, line, cause) in cases {
        let error = customize(key, text).expect_err(text).to_string();
        let place = format!("key {key}, line {line}: ");
        assert!(error.starts_with(&place), "{text}: {error}");
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn malformed_text_is_refused_with_its_line() {
    let cases = [
        ("log\r\n\r\nhosts {\r\n fallthrough", 3, "has no `}`"),
        ("log\r}", 2, "closes no block"),
        ("{", 1, "follows no"),
        ("hosts{", 1, "a space before the brace"),
        ("rewrite name \"a.test b.test", 1, "quote"),
        ("a { a { a { a { a { } } } } }", 1, "nested"),
        ("192.0.2.1 a.test", 1, "belongs in `hosts"),
        ("hosts {\n192.0.2.256 a.test\n}", 2, "not an IP address"),
        ("hosts {\na.test 192.0.2.1\n}", 2, "not an IP address"),
        ("hosts {\n192.0.2.1\n}", 2, "followed by names"),
        ("hosts {\n192.0.2.1 a..test\n}", 2, "not a valid DNS name"),
        (
            "hosts { 192.0.2.1 a.test fallthrough }",
            1,
            "line of its own",
        ),
        ("hosts {\nttl 0\n}", 2, "seconds"),
        ("rewrite name a.test", 1, "expected `rewrite"),
        ("rewrite name regex (a b.test", 1, "unclosed group"),
        ("rewrite name regex (a) {2}.test", 1, "{0} to {1}"),
        ("rewrite name regex (a) $1.test", 1, "{0} to {1}"),
        ("rewrite name suffix *.a.test b.test", 1, "takes patterns"),
        ("rewrite name suffix a b answer", 1, "expected `rewrite"),
        ("forward a.test", 1, "expected `forward"),
        ("forward . dns.test", 1, "`dns.test` is not an IP address"),
    ];
    assert_refused("a.override", &cases);
}

#[test]
fn unsupported_feature_is_refused_by_name() {
    let cases = [
        ("log\ntemplate IN A {\nrcode NXDOMAIN\n}", 2, "`template`"),
        ("rewrite type ANY HINFO", 1, "`rewrite type`"),
        ("forward . tls://192.0.2.1", 1, "`tls://`"),
        ("forward . ::2 {\nnext NXDOMAIN\n}", 2, "`next NXDOMAIN`"),
        ("forward . ::2 {\npolicy nearest\n}", 2, "`policy nearest`"),
        ("forward . ::2 {\nhealth_check\n}", 2, "`health_check`"),
        ("forward . ::2 {\nmax_concurrent 9\n}", 2, "max_concurrent"),
        ("cache 30 {\nserve_stale\n}", 1, "block after `cache`"),
        ("log . combined", 1, "`log . combined`"),
        ("hosts {\n192.0.2.1 *.a.test\n}", 2, "wildcard"),
    ];
    assert_refused("a.override", &cases);
}

#[test]
fn directive_that_would_be_ignored_or_break_the_cluster_is_refused() {
    let servers = [
        ("forward . 192.0.2.1", 1, "`.override`"),
        ("hosts {\n}", 1, "`.override`"),
        (".:53 {\n}", 1, "`.override`"),
        ("a.test:8053 {\n}", 1, "only port 53"),
        ("a.test {\n}\nA.test.:53 {\n}", 3, "already"),
        ("svc.cluster.local {\n}", 1, "cluster domain"),
        ("a.test {\nhosts {\n::2 b.test\n}\n}", 3, "outside"),
        ("a.test {\nrewrite name b.test c.test\n}", 2, "never reach"),
    ];
    assert_refused("a.server", &servers);

    let overrides = [
        ("hosts {\n192.0.2.1 a.test\n}", 1, "`fallthrough`"),
        ("forward cluster.local 192.0.2.1", 1, "cluster domain"),
        ("forward . ::2\nforward . ::3", 2, "already"),
    ];
    assert_refused("a.override", &overrides);

    let error = customize("Corefile", "a.test {\n}").unwrap_err();
    assert_eq!((error.key(), error.line()), ("Corefile", None));
}

#[test]
fn spare_key_and_missing_hosts_file_are_warnings() {
    let hosts = "hosts /etc/coredns/NodeHosts {\n192.0.2.1 a.test\nfallthrough\n}";
    let texts = [("a.override", hosts), ("notes", "text")];
    let texts = texts.map(|(key, text)| (key.to_owned(), text.to_owned()));
    let zone = Zone::new("cluster.local").unwrap();

    assert_eq!(zone.customize(texts.into(), &[]), Ok(true));

    let warnings = zone.customization_warnings();
    let places = Vec::from_iter(warnings.iter().map(|one| (one.key(), one.line())));
    assert_eq!(places, [("a.override", Some(1)), ("notes", None)]);
}

#[test]
fn stub_at_the_cluster_dns_is_refused_as_a_loop() {
    let own = [
        "10.43.0.10",
        "dns://10.43.0.10:53",
        "[::ffff:10.43.0.10]:53",
        "127.0.0.1",
        "0.0.0.0",
    ];
    for address in own {
        let text = format!("a.test {{\nforward . 192.0.2.1 {address}\n}}");
        assert_refused("a.server", &[(&text, 2, "loop")]);
    }
    assert_eq!(
        customize("a.override", "forward a 127.0.0.1:8600"),
        Ok(true)
    );
}

#[test]
fn text_beyond_a_bound_is_refused() {
    let hosts = format!("hosts {{\n{}}}", "192.0.2.1 a.test\n".repeat(10_001));
    let rewrites = "rewrite name suffix a b\n".repeat(1001);
    let regexes = "rewrite name regex a b\n".repeat(201);
    let zones = String::from_iter((0..1001).map(|n| format!("forward z{n} ::2\n")));
    let cases = [
        (&*hosts, 10_002, "10000 host names"),
        (&*rewrites, 1001, "1000 rewrites"),
        (&*regexes, 201, "200 regexes"),
        (&*zones, 1001, "1000 zones"),
        ("rewrite name regex (a{99}){999} b", 1, "size limit"),
    ];
    assert_refused("a.override", &cases);

    let error = customize("a.override", &"x".repeat(100_000)).unwrap_err();
    assert!(error.to_string().len() < 500);
}

#[test]
fn text_is_read_whatever_editor_saved_it() {
    let plain = "a.test:53 {\nhosts {\n192.0.2.1 db.a.test\n}\n}\n";
    let variants = [
        format!("\u{feff}{}", plain.replace('\n', "\r\n")),
        plain.replace('\n', "\r"),
        plain.replace(' ', "\t").replace('\n', " # café\n\n"),
        plain.replace(' ', "\u{a0}").replace("a.test", "A.Test."),
        plain.replace(" {", "\n{"),
        "dns://b.test, a.test { hosts { 192.0.2.1 \"db.a.test\" } }".to_owned(),
    ];
    let name = Name::from_ascii("db.a.test.").unwrap();
    for text in variants {
        let texts = [("a.server".to_owned(), text)].into();
        let parsed = parse::parse(&texts, &Name::from_ascii("local.").unwrap(), &[]).unwrap();
        let answer = parsed.hosts.lookup(&name, "A".parse().unwrap(), 0).unwrap();
        assert_eq!(answer.answers[0].data.to_string(), "192.0.2.1");
    }

    let error = customize("a.server", "a\0.\0").unwrap_err();
    assert!(error.to_string().contains("UTF-16"));
}

#[test]
fn any_sequence_of_words_is_parsed_or_refused_within_the_text() {
    let words = "{ } \n \" # . hosts rewrite name regex suffix answer auto value forward except \
                 fallthrough ttl a.test (.*) {1} ::2 é";
    let words = prop::sample::select(Vec::from_iter(words.split(' ')));
    proptest!(|(words in prop::collection::vec(words, 0..12))| {
        let text = words.join(" ");
        for key in ["a.override", "a.server"] {
            if let Err(error) = customize(key, &text) {
                prop_assert!(error.line().is_some_and(|line| line <= text.lines().count()));
            }
        }
    });
}
