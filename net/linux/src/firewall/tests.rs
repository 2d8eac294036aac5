use super::iptables;

#[test]
fn default_denial_is_found_however_it_is_written() {
    let cases: [(&str, &[&str], Option<usize>); 11] = [
        ("ACCEPT", &["INPUT -s 192.0.2.9/32 -j DROP"], None),
        ("DROP", &["INPUT -s 192.0.2.9/32 -j DROP"], Some(1)),
        ("DROP", &["INPUT -j ACCEPT"], None),
        (
            "ACCEPT",
            &["INPUT -i lo -j ACCEPT", "INPUT -j REJECT --reject-with x"],
            Some(1),
        ),
        (
            "ACCEPT",
            &[
                "INPUT -p icmp -j DROP",
                "INPUT -p udp -j REJECT",
                "INPUT -j DROP",
            ],
            Some(1),
        ),
        (
            "ACCEPT",
            &[r#"INPUT -m comment --comment "a \" -j ACCEPT" -j DROP"#],
            Some(0),
        ),
        (
            "ACCEPT",
            &["INPUT -i lo -j ACCEPT", "INPUT ! -i lo -j a", "a -j DROP"],
            Some(1),
        ),
        (
            "DROP",
            &["INPUT -j a", "a -d 192.0.2.1/32 -j RETURN", "a -j DROP"],
            Some(1),
        ),
        (
            "DROP",
            &[
                "INPUT -j a",
                "INPUT -j b",
                "b -m limit --limit 3/min -j LOG",
            ],
            Some(1),
        ),
        (
            "DROP",
            &["INPUT -i lo -j ACCEPT", "INPUT -g a", "a -i lo -j ACCEPT"],
            Some(1),
        ),
        (
            "ACCEPT",
            &[
                "INPUT -m state --state INVALID -j DROP",
                "INPUT -j a",
                "a -j a",
            ],
            None,
        ),
    ];
    for (policy, rules, expected) in cases {
        let listing = format!(
            "-P INPUT {policy}\n-N a\n-N b\n-A {}\n",
            rules.join("\n-A ")
        );
        let ruleset = iptables::parse(&listing);
        let position = ruleset.default_position(&ruleset.chains["INPUT"]);
        assert_eq!(position, expected, "{listing}");
    }
}
