//! The platform through its command line, with real containers in network namespaces.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests of real processes"
)]

#[path = "system/load.rs"]
mod load;
#[path = "system/site.rs"]
mod site;

use load::{Load, get};
use site::{Site, until};
use std::{collections::BTreeSet, time::Duration};

/// Returns the README's app with another greeting, and a shorter wait for each replica.
fn web(greeting: &str) -> String {
    include_str!("../web.yaml")
        .replace("busybox:1.37", site::IMAGE)
        .replace("hello", greeting)
        .replace("healthy_seconds: 3", "healthy_seconds: 1")
}

fn crashing() -> String {
    web("bad").replace("trap exit TERM", "exit 3")
}

/// Returns an app that would answer requests, but never passes its health check.
fn unhealthy() -> String {
    web("bad")
        .replace("path: /", "path: /missing")
        .replace("deadline_seconds: 120", "deadline_seconds: 4")
}

/// Applies an update, and waits until every agent's port serves it.
fn deploy(site: &Site, greeting: &str) {
    site.apply(&web(greeting)).unwrap();
    assert_serves(site, greeting);
}

fn assert_serves(site: &Site, greeting: &str) {
    for port in site.published_ports() {
        until(greeting, || get(port).is_ok_and(|body| body == greeting));
    }
}

fn assert_is_rolled_back(site: &Site, file: &str, cause: &str) {
    let before = site.replicas();
    let error = site.apply(file).unwrap_err();
    assert!(
        error.contains("rolled back") && error.contains(cause),
        "{error}"
    );
    assert_eq!(site.replicas(), before);
}

fn assert_has_names_logs_and_exec(site: &Site, greeting: &str) {
    let by_name = site.client(&["exec", "web", "--", "wget", "-qO-", "http://web/"]);
    assert_eq!(by_name.unwrap().trim(), greeting);

    let failed = site.client(&[
        "exec",
        "web",
        "--",
        "sh",
        "-c",
        "cat; echo $((6 * 7)) >&2; exit 7",
    ]);
    let error = failed.unwrap_err();
    assert!(error.contains("exit status: 7: 42"), "{error}");

    let log = site.client(&["logs", "web"]).unwrap();
    assert!(log.contains("response:200"), "{log}");
}

fn assert_loses_no_request(requests: usize, outage: Duration) {
    let mut site = Site::new(3, 3).start();
    deploy(&site, "one");
    let agents = BTreeSet::from_iter(site.replicas().into_iter().map(|it| it.agent));
    assert_eq!(agents.len(), 3);
    let load = Load::start(site.published_ports());

    load.during("a rolling update");
    deploy(&site, "two");

    load.during("a bad update");
    assert_is_rolled_back(&site, &unhealthy(), "no replica became healthy");

    load.during("a drain");
    let drained = site.replicas().remove(0).agent;
    site.client(&["drain", &drained]).unwrap();
    let replicas = site.replicas();
    assert_eq!(replicas.len(), 3);
    assert!(
        replicas.iter().all(|it| it.agent != drained),
        "{replicas:?}"
    );

    load.during("the leader's death in an update");
    let leader = site.leader();
    std::thread::scope(|scope| {
        scope.spawn(|| deploy(&site, "three"));
        until("the update's start", || site.replicas() != replicas);
        site.kill_server(leader);
    });

    load.during("the outage");
    let replicas = site.replicas();
    site.restart_servers_after(outage);
    // Only a leader completes this, and only with three healthy replicas.
    deploy(&site, "three");
    assert_has_names_logs_and_exec(&site, "three");

    let report = load.finish_after(requests);
    println!("{report:?}");
    assert_eq!(report.failures, [""; 0]);
    assert!(report.answers.keys().eq(["one", "three", "two"]));
    assert_eq!(site.replicas(), replicas);
}

#[test]
fn no_request_is_lost_through_updates_a_drain_and_the_death_of_all_servers() {
    assert_loses_no_request(1_000, Duration::ZERO);
}

mod large {
    use super::*;

    #[test]
    fn none_of_20_000_requests_is_lost_even_in_a_minute_without_servers() {
        assert_loses_no_request(20_000, Duration::from_secs(60));
    }
}

#[test]
fn app_in_etcd_is_updated_after_the_death_of_one_of_two_servers() {
    let site = Site::new(2, 1).with_etcd().start();
    deploy(&site, "one");
    assert!(site.etcd_keys().contains("platform/apps/web"));
    let load = Load::start(site.published_ports());

    site.kill_server(site.leader());
    deploy(&site, "two");
    assert_is_rolled_back(&site, &crashing(), "exited with 3");
    assert_has_names_logs_and_exec(&site, "two");
    assert_eq!(load.finish_after(100).failures, [""; 0]);
}

#[test]
fn app_is_updated_rolled_back_and_removed_on_one_machine_without_root() {
    let site = Site::without_root().start();
    deploy(&site, "one");
    let load = Load::start(site.published_ports());

    let all_at_once = web("two").replace("\nupdate:", "\nupdate:\n  parallelism: 3");
    site.apply(&all_at_once).unwrap();
    assert_serves(&site, "two");
    site.client(&["rollback", "web"]).unwrap();
    assert_is_rolled_back(&site, &crashing(), "exited with 3");
    assert_has_names_logs_and_exec(&site, "one");
    assert_eq!(load.finish_after(100).failures, [""; 0]);

    let rival = site.apply(&web("one").replace("name: web", "name: rival"));
    assert!(rival.unwrap_err().contains("web has published port 8080"));

    site.client(&["remove", "web"]).unwrap();
    assert_eq!(site.replicas(), []);
    assert!(get(site.published_ports()[0]).is_err());
}
