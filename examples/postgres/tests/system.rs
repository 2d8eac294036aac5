//! A database on three machines in namespaces, with Debian's server, under writers and faults.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests of real processes"
)]

#[path = "system/site.rs"]
mod site;
#[path = "system/writers.rs"]
mod writers;

use luthier_lab::few_or_all;
use site::{HOSTS, Site, until};
use std::{fs, time::Instant};
use writers::Writers;

/// A fault with its repair.
type Fault = (&'static str, fn(&mut Site, &Writers));

/// The first four run by default, and all with `cargo xtask test --full`.
const FAULTS: [Fault; 7] = [
    ("kill -9 of the primary", kill_primary),
    ("partition of the primary's machine", cut_off_primary),
    ("loss of the primary's disk", wipe_primary),
    ("reboot of all machines", reboot_all),
    ("kill -9 of the primary's agent", kill_agent),
    ("kill -9 of the fleet's leader", kill_leader),
    ("loss of a standby and then the primary", lose_two),
];

fn kill_primary(site: &mut Site, _: &Writers) {
    let before = site.primary();
    site.kill_postmaster(before.host);
    until("a restart", || site.member(before.host).runs > before.runs);

    site.wait_until_healthy();
    assert_eq!(site.primary().term, before.term);
}

/// In a fresh term, the primary starts once more, and must not take its empty disk for a database.
fn wipe_primary(site: &mut Site, _: &Writers) {
    let before = site.primary();
    site.power_off(before.host);
    luthier::fleet::files::remove(site.place(before.host)).unwrap();
    site.power_on(before.host);
    site.wait_for_failover(&before);
}

fn cut_off_primary(site: &mut Site, writers: &Writers) {
    let before = site.primary();
    site.set_link(before.host, "down");
    let cut = Instant::now();
    site.wait_for_failover(&before);
    writers.wait_for_commit();

    // Its own machine can still reach it, but the lease ends it.
    until("the old primary's end", || !site.runs_postgres(before.host));
    assert_eq!(writers.commits_on(before.host, cut), 0);
    site.set_link(before.host, "up");
}

fn reboot_all(site: &mut Site, _: &Writers) {
    (0..HOSTS).for_each(|host| site.power_off(host));
    (0..HOSTS).for_each(|host| site.power_on(host));
}

fn kill_agent(site: &mut Site, writers: &Writers) {
    let before = site.primary();
    site.kill(before.host, "agent");
    site.wait_for_failover(&before);
    writers.wait_for_commit();

    // Only the supervisor is left to enforce the lease.
    until("the old primary's end", || !site.runs_postgres(before.host));
    site.start_agent(before.host);
}

fn kill_leader(site: &mut Site, _: &Writers) {
    let leader = site.leader().unwrap();
    site.kill(leader, "server");
    until("a leader", || site.leader().is_some_and(|it| it != leader));

    // The agents must find the new leader before their leases end.
    std::thread::sleep(site::LEASE);
    site.start_server(leader);
}

/// The standby that returns lacks commits, so the other one must win.
fn lose_two(site: &mut Site, writers: &Writers) {
    let before = site.primary();
    let behind = (before.host + 1) % HOSTS;
    site.power_off(behind);
    writers.wait_for_commit();

    site.power_off(before.host);
    site.power_on(behind);
    site.wait_for_failover(&before);
    assert_ne!(site.primary().host, behind);
    writers.wait_for_commit();
    site.power_on(before.host);
}

#[test]
fn database_loses_no_commit_and_never_has_two_primaries_under_faults() {
    let mut site = Site::start();
    let empty = include_str!("../shop.yaml").replace(site::PASSWORD, "''");
    let refusal = site.apply(&empty).unwrap_err();
    assert!(refusal.contains("must not be empty"), "{refusal}");

    site.apply(include_str!("../shop.yaml")).unwrap();
    site.wait_until_healthy();
    let url = site.client(&["url", "shop"]).unwrap().trim().to_owned();
    let refusal = writers::psql(&format!("{url}&password=wrong"), "SELECT").unwrap_err();
    assert!(refusal.contains("authentication failed"), "{refusal}");

    let writers = Writers::start(&site, &url);
    for (name, fault) in &FAULTS[..few_or_all(4, FAULTS.len())] {
        writers.wait_for_commit();
        let start = Instant::now();
        fault(&mut site, &writers);
        writers.wait_for_commit();
        site.wait_until_healthy();
        writers.wait_for_commit();

        let pause = writers.longest_pause_since(start);
        println!("{name}: {pause:.1?} without a commit");
    }
    writers.stop_and_verify();

    let places = Vec::from_iter((0..HOSTS).map(|host| site.place(host)));
    site.client(&["delete", "databases/shop"]).unwrap();
    until("the release of the disks", || {
        places.iter().all(|place| !fs::exists(place).unwrap())
    });
}
