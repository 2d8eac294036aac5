//! The addresses at which other networks reach a machine, as k3s's `--node-external-ip` sets them.

use super::survey::is_routable;
use luthier_env::{Message, Term, message};
use std::net::IpAddr;

/// Rejects a list that is not at most one routable address of each IP family. The message
/// begins with `setting`, which has set the list.
pub fn check_external(addresses: &[IpAddr], setting: Term) -> Result<(), Message> {
    let fault = match addresses {
        [first, second] if first.is_ipv6() == second.is_ipv6() => Some(format!(
            "{first} and {second} are of the same IP family; expected one of each"
        )),
        [_, _, _, ..] => Some("expected at most one address of each IP family".to_owned()),
        _ => addresses.iter().find(|ip| !is_reachable(**ip)).map(|ip| {
            format!("other machines cannot reach {ip}; expected a routable unicast address")
        }),
    };
    fault.map_or(Ok(()), |fault| Err(message!("{setting}: {fault}")))
}

fn is_reachable(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.to_ipv4_mapped().is_some(),
    };
    is_routable(ip) && !is_special
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_addresses_are_routable_and_of_different_families() {
        for (list, fault) in [
            ("", None),
            ("203.0.113.7", None),
            ("2001:db8::7 203.0.113.7", None),
            ("203.0.113.7 203.0.113.8", Some("same IP family")),
            ("203.0.113.7 2001:db8::7 2001:db8::8", Some("at most one")),
            ("203.0.113.7 fe80::1", Some("cannot reach fe80::1")),
            ("127.0.0.1", Some("cannot reach")),
            ("0.0.0.0", Some("cannot reach")),
        ] {
            let addresses = list.split_whitespace().map(|ip| ip.parse().unwrap());
            let setting = Term::new("EXTERNAL", "`with_external_address`");
            let checked = check_external(&Vec::from_iter(addresses), setting);
            let message = checked.err().map(|error| error.to_string());
            assert_eq!(message.is_some(), fault.is_some(), "{list}");
            if let Some((message, fault)) = message.zip(fault) {
                assert!(message.contains("`with_external_address`"), "{message}");
                assert!(message.contains(fault), "{message}");
            }
        }
    }
}
