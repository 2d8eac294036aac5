use super::*;

const DUAL_STACK_MACHINE: &str = "eth0=192.0.2.1* eth0=2001:db8::1*";

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(words: &str) -> Vec<T> {
    Vec::from_iter(words.split_whitespace().map(|word| word.parse().unwrap()))
}

fn agent(own: &str, cidrs: &str, server: &str, machine: &str) -> Option<Tracker> {
    let mut own = parse(own).into_iter();
    let options = TrackerOptions {
        primary: own.next(),
        secondary: own.next(),
        pods: parse(cidrs),
        services: parse(cidrs),
        ..TrackerOptions::new(Servers::At(parse(server)))
    };
    options.choose(Survey::of_text(machine))
}

/// Returns the addresses after the machine has changed.
fn after(addresses: &mut Tracker, machine: &str) -> String {
    addresses.survey = Survey::of_text(machine);
    let new = addresses.choose();
    addresses.note_presence(&new);
    addresses.current.set(new.clone());
    list(&new)
}

#[test]
fn node_gets_a_routed_address_for_each_family_of_the_cluster_that_it_was_not_given() {
    let (v4, v6, dual) = ("10.0.0.0/8", "fd00::/8", "10.0.0.0/8 fd00::/8");
    for (own, cidrs, expected) in [
        ("", "", "192.0.2.1"),
        ("", v4, "192.0.2.1"),
        ("", v6, "2001:db8::1"),
        ("", dual, "192.0.2.1,2001:db8::1"),
        ("", "fd00::/8 10.0.0.0/8", "2001:db8::1,192.0.2.1"),
        ("127.0.0.1", dual, "127.0.0.1"),
        ("2001:db8::2", dual, "2001:db8::2,192.0.2.1"),
        ("192.0.2.2 2001:db8::2", v4, "192.0.2.2,2001:db8::2"),
    ] {
        let addresses = agent(own, cidrs, "", DUAL_STACK_MACHINE).unwrap();
        let all = list(&addresses.current.get());
        assert_eq!(all, expected, "given `{own}` in {cidrs}");
    }
}

#[test]
fn agent_of_a_remote_server_never_gets_loopback() {
    for server in ["192.0.2.9", ""] {
        assert!(agent("", "", server, "").is_none());

        let mut addresses = agent("", "", server, DUAL_STACK_MACHINE).unwrap();
        assert_eq!(after(&mut addresses, ""), "192.0.2.1");
        assert_eq!(after(&mut addresses, "eth0=192.0.2.2"), "192.0.2.2");
    }
}

#[test]
fn agent_that_starts_offline_has_its_last_address() {
    let dir = tempfile::tempdir().unwrap();
    let start = |machine| {
        let mut options = TrackerOptions::new(Servers::At(parse("192.0.2.9")));
        options.record = Some(dir.path().join("record"));
        let addresses = options.choose(Survey::of_text(machine));
        list(&addresses.unwrap().current.get())
    };
    assert_eq!(start(DUAL_STACK_MACHINE), "192.0.2.1");
    assert_eq!(start(""), "192.0.2.1");
}

#[test]
fn agent_beside_its_server_is_on_loopback_while_the_machine_is_offline() {
    let mut addresses = agent("", "10.0.0.0/8 fd00::/8", "127.0.0.1", "").unwrap();
    assert_eq!(list(&addresses.current.get()), "127.0.0.1");
    let online = after(&mut addresses, DUAL_STACK_MACHINE);
    assert_eq!(online, "192.0.2.1,2001:db8::1");
    assert_eq!(after(&mut addresses, "eth0=192.0.2.1*"), "192.0.2.1");
    assert_eq!(after(&mut addresses, "eth0=2001:db8::1*"), "127.0.0.1");
}

#[test]
fn given_address_stays_and_counts_as_seen_only_if_the_machine_has_had_it() {
    for (at_start, is_seen) in [(DUAL_STACK_MACHINE, true), ("eth0=192.0.2.2*", false)] {
        let mut addresses = agent("192.0.2.1", "", "192.0.2.9", at_start).unwrap();
        assert_eq!(after(&mut addresses, "eth0=192.0.2.2*"), "192.0.2.1");
        assert_eq!(addresses.has_seen([192, 0, 2, 1].into()), is_seen);
    }
}
