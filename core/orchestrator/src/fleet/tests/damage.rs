//! Starts of a server or an agent after one file or folder of its directory was damaged.
//!
//! Each start must succeed, or be refused with a remedy after which it does. No other machine may
//! lose its run.

use super::{site::*, *};
use luthier_lab::damage::{Case, cases};

const MAX_REMEDIES: usize = 3;

#[test]
fn only_server_survives_damage_to_each_path() {
    on_site(async |site| damage_first_server(&site, 1).await);
}

#[test]
fn one_of_three_servers_survives_damage_to_each_path() {
    on_site(async |site| damage_first_server(&site, 3).await);
}

#[test]
fn server_whose_vote_is_needed_fetches_its_lost_keys() {
    on_site(async |site| {
        let first = site.found().await;
        let _second = site.joining(2, 1).start().await.unwrap();
        first.stop().await;
        site.remove("s1/server");
        let _first = start_with_remedies(&site, true).await;
        assert!(site.client().list().await.unwrap().is_empty());
    });
}

#[test]
fn agent_survives_damage_to_each_path() {
    on_site(async |site| {
        let _server = site.found().await;
        let [victim, bystander] = [(); 2].map(|()| Host::new(&site.sim.env));
        site.agent("b", &bystander).detach();
        site.run("db", "b").await;
        let before = runs(&bystander).await;
        let mut agent = site.agent("a", &victim);
        site.run("web", "a").await;

        for case in all_cases(&site, "a", "agent/luthier-position") {
            site.stop(agent).await;
            case.apply(&site.path("a"));
            agent = site.agent("a", &victim);
            let mut remedies = 0..MAX_REMEDIES;
            while let Ok(ended) = site.sim.env.timeout(5 * SECOND, &mut agent).await {
                let error = ended.unwrap().unwrap_err();
                assert!(remedies.next().is_some(), "{case}: {error:?}");
                if *error.kind() == ErrorKind::Exists {
                    site.client().remove_agent("a").await.unwrap();
                } else {
                    move_away(&site, "a", &error);
                }
                agent = site.agent("a", &victim);
            }

            take_new_work(&site).await;
            site.client().until("web", is_running).await.unwrap();
            assert_eq!(victim.sandboxes().await, 1, "{case}");
            assert_eq!(runs(&bystander).await, before, "{case}");
        }
    });
}

#[test]
fn users_file_under_a_name_of_the_server_is_kept_and_stops_the_start() {
    on_site(async |site| {
        std::fs::create_dir_all(site.path("s1/server")).unwrap();
        for name in ["luthier-peers", "luthier-place.json", "luthier-position"] {
            let file = site.path("s1/server").join(name);
            std::fs::write(&file, "my notes").unwrap();

            let error = site.server(1).start().await.unwrap_err();

            assert_eq!(std::fs::read(&file).unwrap(), b"my notes");
            move_away(&site, "s1", &error);
        }
        site.found().await;
    });
}

#[test]
fn users_files_with_ordinary_names_are_kept_and_stop_no_start() {
    on_site(async |site| {
        let files = [
            "s1/server/lock",
            "s1/server/peers",
            "s1/server/place.json",
            "s1/server/position",
            "s1/store/cluster-notes",
            "s1/store/restored",
        ]
        .map(|name| site.path(name));
        for file in &files {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "my notes").unwrap();
        }

        site.found().await.stop().await;
        site.server(1).start().await.unwrap().stop().await;

        for file in &files {
            assert_eq!(std::fs::read(file).unwrap(), b"my notes", "{file:?}");
        }
    });
}

async fn damage_first_server(site: &Site, servers: u8) {
    let mut server = site.found().await;
    let mut others = Vec::new();
    for number in 2..=servers {
        others.push(site.joining(number, 1).start().await.unwrap());
    }
    let host = Host::new(&site.sim.env);
    site.agent("a", &host).detach();
    site.run("db", "a").await;
    let before = runs(&host).await;
    server.back_up(&site.backups).await.unwrap();

    for case in all_cases(site, "s1", "store/log-*") {
        println!("{case}");
        server.stop().await;
        case.apply(&site.path("s1"));
        let started = site
            .sim
            .env
            .timeout(2 * MINUTE, start_with_remedies(site, servers > 1));
        server = started.await.expect("the start should end");

        take_new_work(site).await;
        assert_eq!(runs(&host).await, before, "{case}");
        assert_eq!(
            server.store().members().await.unwrap().len(),
            usize::from(servers),
            "{case}"
        );
    }
}

async fn start_with_remedies(site: &Site, has_peers: bool) -> Server {
    let mut builder = site.server(1);
    for _ in 0..MAX_REMEDIES {
        let error = match builder.start().await {
            Ok(server) => return server,
            Err(error) => error,
        };
        println!("  {error:?}");
        builder = site.server(1);
        let Some(loss) = error.loss() else {
            move_away(site, "s1", &error);
            continue;
        };

        site.remove(if loss == Loss::Keys {
            "s1/server"
        } else {
            "s1/store"
        });
        if has_peers {
            builder = site.joining(1, 2);
        } else if loss == Loss::Keys {
            Server::restore_keys(&site.machine("s1"), site.newest_backup().await)
                .await
                .unwrap();
        } else {
            site.restore().await.unwrap();
        }
    }
    panic!("the remedies do not help");
}

fn all_cases(site: &Site, machine: &str, expected: &str) -> Vec<Case> {
    let all = cases(&site.path(machine));
    assert!(all.iter().any(|case| case.pattern == expected), "{all:?}");
    all
}

fn move_away(site: &Site, machine: &str, error: &Error) {
    let subject = error.subject();
    assert!(
        error.cause().contains(&format!("move {subject} away")),
        "{error:?}"
    );
    site.remove(&format!("{machine}/{}", subject.trim_start_matches("the ")));
}

/// Checks that the agent `a` still follows the fleet.
async fn take_new_work(site: &Site) {
    site.run("probe", "a").await;
    let client = site.client();
    client.delete("probe").await.unwrap();
    assert_fails(
        client.until("probe", |_| false).await,
        ErrorKind::NotFound,
        "probe",
    );
}
