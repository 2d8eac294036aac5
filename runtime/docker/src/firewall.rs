//! The rules that let pods through the `FORWARD` chain, whose policy Docker sets to `DROP`.
//!
//! They are appended, so they replace only the policy. Docker's isolation of its own networks and
//! an administrator's earlier rules still come first.

use std::{io, process::Command};

/// Makes the rules of `owner` those for the interfaces with these prefixes. Blocks.
pub(crate) fn sync(owner: &str, prefixes: &[String]) -> io::Result<()> {
    for program in ["iptables", "ip6tables"] {
        let listing = match run(program, "-S") {
            Ok(listing) => listing,
            // Without the program, or without IPv6 in the kernel, Docker has set no policy
            Err(e) if e.kind() == io::ErrorKind::NotFound || program == "ip6tables" => continue,
            Err(e) => return Err(e),
        };
        for change in changes(&listing, owner, prefixes) {
            run(program, &change)?;
        }
    }
    Ok(())
}

/// Returns the commands that correct the chain, given a `listing` of the filter table.
fn changes(listing: &str, owner: &str, prefixes: &[String]) -> Vec<String> {
    let accept = format!("-m comment --comment luthier-{owner} -j ACCEPT");
    let mut wanted = Vec::new();
    if !prefixes.is_empty() && listing.contains("-P FORWARD DROP") && listing.contains("-N DOCKER")
    {
        for prefix in prefixes {
            // The kernel's names have at most 15 bytes, and iptables counts the wildcard
            let wildcard = if prefix.len() < 15 { "+" } else { "" };
            wanted.extend(["-i", "-o"].map(|way| format!("{way} {prefix}{wildcard} {accept}")));
        }
        // A node port whose pod is on another node passes none of the pods' interfaces
        wanted.push(format!("-m conntrack --ctstate DNAT {accept}"));
    }
    let listing = listing.replace('"', "");
    let rules = listing
        .lines()
        .filter_map(|line| line.strip_prefix("-A FORWARD "));
    let own: Vec<_> = rules
        .filter(|rule| rule.ends_with(&accept))
        .map(str::to_owned)
        .collect();
    let missing = wanted.iter().filter(|rule| !own.contains(rule));
    let stale = own.iter().filter(|rule| !wanted.contains(rule));
    let additions = missing.map(|rule| format!("-A FORWARD {rule}"));
    additions
        .chain(stale.map(|rule| format!("-D FORWARD {rule}")))
        .collect()
}

fn run(program: &str, line: &str) -> io::Result<String> {
    let run = |path: &str| {
        Command::new(path)
            .args(["--wait", "10"])
            .args(line.split(' '))
            .output()
    };
    let output = run(program).or_else(|_| run(&format!("/usr/sbin/{program}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{program} {line}: {}",
            stderr.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_added_once_and_only_to_a_chain_that_docker_closed() {
        let docker = "-P FORWARD DROP\n-N DOCKER\n";
        let pods = ["l1".into()];
        assert!(changes("-P FORWARD DROP\n", "a", &pods).is_empty());
        assert!(changes(&docker.replace("DROP", "ACCEPT"), "a", &pods).is_empty());
        let opened = docker.to_owned() + &changes(docker, "a", &pods).join("\n");
        assert!(changes(&opened, "a", &pods).is_empty());
        assert!(changes(&opened, "other", &[]).is_empty());
        assert_eq!(changes(&opened, "a", &[]).len(), 3);
    }
}
