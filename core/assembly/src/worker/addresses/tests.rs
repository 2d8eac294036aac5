use super::*;

const DUAL_STACK_MACHINE: &str = "eth0=192.0.2.1* eth0=2001:db8::1*";

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(words: &str) -> Vec<T> {
    Vec::from_iter(words.split_whitespace().map(|word| word.parse().unwrap()))
}

fn given(words: &str) -> Given {
    let mut ips = parse(words).into_iter();
    Given::new(ips.next(), ips.next()).unwrap()
}

fn agent(own: &str, machine: &str) -> Result<Addresses, Error> {
    let ranges = KnownRanges::default();
    given(own).complete(
        &ranges,
        Servers::At(parse("192.0.2.9")),
        None,
        Survey::of_text(machine),
    )
}

#[test]
fn given_loopback_is_rejected_only_for_a_server_on_another_machine() {
    let check =
        |server| given("127.0.0.2").check(&parse(server), &Survey::of_text(DUAL_STACK_MACHINE));
    assert!(check("127.0.0.1").is_ok());
    assert!(check("192.0.2.1").is_ok());
    let refusal = check("192.0.2.9").unwrap_err().to_string();
    assert!(refusal.contains("`with_address`"), "{refusal}");
}

#[test]
fn agent_without_an_address_is_refused_with_the_setting() {
    let error = agent("", "").unwrap_err();
    assert!(error.to_string().contains("`with_address`"));
}

#[test]
fn only_an_agent_that_had_its_given_address_is_unreachable_without_it() {
    let ip = [192, 0, 2, 1].into();
    let is_unreachable = |at_start, is_agent| {
        let fault = agent("192.0.2.1", at_start).unwrap().fault(ip, is_agent);
        matches!(fault, AddressFault::Unreachable(_))
    };
    assert!(is_unreachable(DUAL_STACK_MACHINE, true));
    assert!(!is_unreachable(DUAL_STACK_MACHINE, false));
    assert!(!is_unreachable("eth0=192.0.2.2*", true));
}
