//! Starts of a server or an agent after one file or folder of its data directory was damaged.
//!
//! Each start must succeed, or be refused with a remedy after which it does. No other machine may
//! lose its pod. `LUTHIER_DAMAGE=pki,store/log` limits the large tests to paths that begin so.

mod lab;
mod remedies;

use lab::{Lab, Victim};
use luthier_lab::damage::{self, Case, Damage};
use std::{collections::VecDeque, thread};

/// Runs all cases that `select` accepts, and then reports every one that failed.
fn run(victim: Victim, select: impl Fn(&Case) -> bool + Sync) {
    let mut pending: Option<VecDeque<Case>> = None;
    let mut failed = Vec::new();

    // One cluster serves many cases. After a failure, a new one gets a new thread's namespaces.
    while pending.as_ref().is_none_or(|cases| !cases.is_empty()) {
        let mut current = None;
        let work = || {
            let mut lab = Lab::start(victim);
            let cases = pending.get_or_insert_with(|| {
                let cases = damage::cases(&lab.victim_dir()).into_iter();
                cases.filter(&select).collect()
            });
            while let Some(case) = cases.pop_front() {
                if current.is_some() && case.find(&lab.victim_dir()).is_none() {
                    return cases.push_front(case); // an earlier case has removed it for good
                }
                lab.survive(current.insert(case));
            }
            lab.assert_bystander_follows_the_cluster();
        };
        if thread::scope(|scope| scope.spawn(work).join()).is_err() {
            let case = current.expect("an undamaged cluster should start");
            eprintln!("{victim:?}: {case}: FAILED");
            failed.push(case.to_string());
        }
    }
    assert!(failed.is_empty(), "{victim:?}: {failed:#?}");
}

#[test]
fn server_that_lost_its_store_or_its_nodes_identity_keeps_all_pods() {
    run(Victim::OnlyServer, |case| {
        case.damage == Damage::Delete && ["store", "agent/agent-id", "id"].contains(&&*case.pattern)
    });
}

#[test]
fn backup_brings_back_the_node_and_its_volume_after_the_loss_of_a_disk() {
    let mut lab = Lab::start(Victim::OnlyServer);
    lab.replace_disk();
    lab.assert_bystander_follows_the_cluster();
}

mod large {
    use super::*;

    fn is_selected(case: &Case) -> bool {
        let prefixes = std::env::var("LUTHIER_DAMAGE").unwrap_or_default();
        prefixes.split(',').any(|one| case.pattern.starts_with(one))
    }

    #[test]
    fn only_server_survives_damage_to_each_path() {
        run(Victim::OnlyServer, is_selected);
    }

    #[test]
    fn one_of_three_servers_survives_damage_to_each_path() {
        run(Victim::OneOfThree, is_selected);
    }

    #[test]
    fn agent_survives_damage_to_each_path() {
        run(Victim::Agent, is_selected);
    }

    #[test]
    fn restarted_agent_keeps_its_pods_until_an_older_copy_of_the_server_is_accepted() {
        let mut lab = Lab::start(Victim::OnlyServer);
        lab.go_back_in_time();
    }
}
