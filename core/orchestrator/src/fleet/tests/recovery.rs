//! Backups, and lost or older state.

use super::{site::*, *};
use ErrorKind::{Denied, Exists, Failed, Invalid, NotFound, Revoked, Unavailable};
use luthier_store::{Membership, StoreExt};

#[test]
fn lost_servers_are_restored_from_a_scheduled_backup() {
    on_site(async |site| {
        let schedule = site
            .backups
            .clone()
            .with_cron("@every 10s")
            .with_retention(2);
        let servers = [
            site.found().await,
            site.joining(2, 1).start().await.unwrap(),
            site.joining(3, 1)
                .with_backups(schedule)
                .start()
                .await
                .unwrap(),
        ];
        let [old, new] = [(); 2].map(|()| Host::new(&site.sim.env));
        site.agent("a", &old).detach();
        site.run("db", "a").await;
        let before = runs(&old).await;
        site.sleep(40 * SECOND).await;
        assert_eq!(site.backups.list().unwrap().len(), 2);
        let backup = site.newest_backup().await;

        site.agent("b", &new).detach();
        site.run("late", "b").await;
        let client = site.client();
        let late = client.get("late").await.unwrap().unwrap();
        for (server, name) in servers.into_iter().zip(["s1", "s2", "s3"]) {
            server.stop().await;
            site.remove(name);
        }

        Server::restore(&site.machine("s1"), backup).await.unwrap();
        let _first = site.server(1).start().await.unwrap();
        let _second = site.joining(2, 1).start().await.unwrap();
        assert_eq!(client.list().await.unwrap().len(), 1);

        // The agent that the backup lacks joins again, and its old run is not taken for the new one.
        site.run("late", "b").await;
        site.sleep(40 * SECOND).await;
        let again = client.get("late").await.unwrap().unwrap();
        assert!(again.uid > late.uid);
        assert_eq!(runs(&new).await, [format!("late-{}-1", again.uid)]);
        assert_eq!(runs(&old).await, before);
    });
}

#[test]
fn survivor_that_missed_a_binding_is_recovered_and_holds_exclusive_work() {
    on_site(async |site| {
        let first = site.found().await;
        let second = site.joining(2, 1).start().await.unwrap();
        let third = site.joining(3, 1).start().await.unwrap();
        let [cut_off, free] = [(); 2].map(|()| Host::new(&site.sim.env));
        let client = site.client();
        let spec = Job {
            is_exclusive: true,
            ..job("web")
        };
        let agent = site.agent("a", &cut_off);
        site.run("earlier", "a").await;
        let cordon = client.set_availability("a", Availability::Cordoned);
        cordon.await.unwrap();
        client.create("db", &spec).await.unwrap();
        site.sleep(10 * SECOND).await;
        first.stop().await;

        site.sleep(10 * SECOND).await;
        let uncordon = client.set_availability("a", Availability::Active);
        uncordon.await.unwrap();
        client.until("db", is_running).await.unwrap();
        site.stop(agent).await;
        second.stop().await;
        third.stop().await;

        assert_fails(
            Server::recover(&site.machine("s4")).await,
            NotFound,
            "has none",
        );
        Server::recover(&site.machine("s1")).await.unwrap();
        let _first = site.server(1).start().await.unwrap();
        site.agent("b", &free).detach();
        site.run("shared", "b").await;
        site.sleep(40 * SECOND).await;

        let held = client.get("db").await.unwrap().unwrap();
        assert!(held.message.contains("confirm_restore"), "{held:?}");
        assert_eq!(
            [runs(&cut_off).await.len(), runs(&free).await.len()],
            [2, 1]
        );
        assert_fails(
            site.joining(2, 1).start().await,
            Failed,
            "move the store away",
        );
        site.remove("s2/store");
        site.joining(2, 1).start().await.unwrap();
    });
}

#[test]
fn restore_replaces_neither_a_store_nor_other_keys_and_takes_no_damaged_backup() {
    on_site(async |site| {
        let server = site.found().await;
        let name = server.back_up(&site.backups).await.unwrap();
        assert_fails(site.restore().await, Failed, "another process");
        server.stop().await;
        assert_fails(site.restore().await, Exists, "move it away");

        site.remove("s1");
        site.server(1).start().await.unwrap().stop().await;
        site.remove("s1/store");
        assert_fails(site.restore().await, Denied, "another cluster");

        site.remote
            .damage(&name, |bytes| *bytes.last_mut().unwrap() ^= 1)
            .unwrap();
        let error = site.backups.read(&site.sim.env, &name).await.unwrap_err();
        assert!(error.reason().contains("checksum"), "{error:?}");

        let never = site.backups.clone().with_cron("0 0 30 2 *");
        assert_fails(
            site.server(2).with_backups(never).start().await,
            Invalid,
            "no date",
        );
    });
}

#[test]
fn server_with_a_lost_older_or_foreign_store_starts_only_if_that_loss_is_accepted() {
    on_site(async |site| {
        site.server(2).start().await.unwrap().stop().await;
        site.found().await.stop().await;
        site.copy("s1/store", "older");
        site.server(1).start().await.unwrap().stop().await;

        for (store, loss, other) in [
            (Some("older"), Loss::History, Loss::Store),
            (None, Loss::Store, Loss::History),
            (Some("s2/store"), Loss::Keys, Loss::Store),
        ] {
            match store {
                Some(store) => site.copy(store, "s1/store"),
                None => site.remove("s1/store"),
            }
            for builder in [site.server(1), site.server(1).with_accepted_loss(other)] {
                assert_eq!(builder.start().await.unwrap_err().loss(), Some(loss));
            }
            if loss == Loss::Keys {
                site.remove("s1/server");
            }
            site.server(1)
                .with_accepted_loss(loss)
                .start()
                .await
                .unwrap()
                .stop()
                .await;
            site.server(1).start().await.unwrap().stop().await;
        }
    });
}

#[test]
fn acceptance_that_was_left_in_place_empties_no_fleet() {
    on_site(async |site| {
        site.found().await.stop().await;
        let careless = |number| site.server(number).with_accepted_loss(Loss::Store);
        let first = careless(1).start().await.unwrap();
        first.store().put("own", "kept").await.unwrap();
        let _second = site.joining(2, 1).start().await.unwrap();
        site.joining(3, 1).start().await.unwrap().stop().await;

        site.remove("s3/store");
        let third = careless(3).start().await.unwrap();
        assert!(third.store().get("own").await.unwrap().is_some());
        first.stop().await;
        site.remove("s1/store");
        assert_eq!(
            careless(1).start().await.unwrap_err().loss(),
            Some(Loss::Store)
        );

        site.server(1).start().await.unwrap_err();
        assert_fails(careless(1).start().await, Failed, "other servers may have");
        let first = site.joining(1, 2).start().await.unwrap();
        assert!(first.store().get("own").await.unwrap().is_some());

        careless(4).start().await.unwrap().stop().await;
        site.remove("s4/store");
        assert_fails(careless(4).start().await, Failed, "remembers a cluster");
        site.server(4).start().await.unwrap_err();
        careless(4).start().await.unwrap();
    });
}

#[test]
fn agent_that_a_restored_fleet_refuses_stops_its_work() {
    on_site(async |site| {
        let server = site.found().await;
        server.back_up(&site.backups).await.unwrap();
        let token = server.issue_token(Role::Agent, MINUTE).await.unwrap();
        let host = Host::new(&site.sim.env);
        let agent = host.agent(&site.machine("a"), "a");
        let agent = site
            .sim
            .env
            .spawn("agent", async move { agent.run(FIRST, &token).await });
        site.run("web", "a").await;

        server.stop().await;
        site.remove("s1");
        site.restore().await.unwrap();
        let _server = site.server(1).start().await.unwrap();
        assert_fails(agent.await.unwrap(), Denied, "token");
        assert_eq!(host.sandboxes().await, 0);
    });
}

#[test]
fn restarted_agents_keep_their_work_until_an_older_copy_of_the_server_is_accepted() {
    on_site(async |site| {
        let server = site.found().await;
        let [known, unknown] = [(); 2].map(|()| Host::new(&site.sim.env));
        let first = site.agent("a", &known);
        site.run("db", "a").await;
        server.stop().await;
        site.copy("s1", "older");

        let server = site.server(1).start().await.unwrap();
        let second = site.agent("b", &unknown);
        site.run("web", "a").await;
        site.run("cache", "b").await;
        let client = site.client();
        client.list().await.unwrap();
        site.stop(first).await;
        site.stop(second).await;
        server.stop().await;

        // Without a position, an agent has only the server's word, which is not that it was removed.
        site.remove("b/agent/luthier-position");
        site.copy("older", "s1");
        let server = site.server(1).start().await.unwrap();
        site.agent("a", &known).detach();
        site.agent("b", &unknown).detach();
        assert_fails(client.list().await, Unavailable, "went back in time");
        assert_eq!([known.sandboxes().await, unknown.sandboxes().await], [2, 1]);

        server.stop().await;
        let _server = site
            .server(1)
            .with_accepted_loss(Loss::History)
            .start()
            .await
            .unwrap();
        site.sleep(MINUTE).await;
        assert_eq!([known.sandboxes().await, unknown.sandboxes().await], [1, 0]);
        assert_eq!(client.agents().await.unwrap().len(), 2);
    });
}

#[test]
fn removed_agent_stops_its_work_if_either_its_position_or_the_record_shows_the_removal() {
    on_site(async |site| {
        let server = site.found().await;
        for (name, has_record) in [("a", true), ("b", false)] {
            let host = Host::new(&site.sim.env);
            let agent = site.agent(name, &host);
            site.run(name, name).await;
            site.stop(agent).await;

            if has_record {
                site.client().remove_agent(name).await.unwrap();
                site.remove("a/agent/luthier-position");
            } else {
                assert!(server.store().delete("fleet/agents/b").await.unwrap());
            }
            assert_fails(
                site.agent(name, &host).await.unwrap(),
                Revoked,
                "was removed",
            );
            assert_eq!(host.sandboxes().await, 0);
        }
    });
}

#[test]
fn removed_server_is_forgotten_by_callers_and_by_its_peer() {
    on_site(async |site| {
        let first = site.found().await;
        let second = site.joining(2, 1).start().await.unwrap();
        let (identity, connection) = site.identity("a", "a").await;
        site.sleep(10 * SECOND).await;
        assert_eq!(connection.servers().len(), 2);
        assert!(site.path("s1/server/luthier-peers").exists());

        first
            .store()
            .remove_member(second.store().member())
            .await
            .unwrap();
        heartbeat(&connection, identity.process).await.unwrap();
        assert_eq!(connection.servers().len(), 1);
        first.stop().await;
        site.remove("s1/store");
        site.server(1)
            .with_accepted_loss(Loss::Store)
            .start()
            .await
            .unwrap();
    });
}

#[test]
fn new_keys_end_issued_tokens_and_revocations() {
    on_site(async |site| {
        let server = site.found().await;
        let issued = server
            .issue_token(Role::Client, Duration::MAX)
            .await
            .unwrap();
        server.revoke_token("client").await.unwrap();
        server.stop().await;
        site.remove("s1/server");

        let server = site
            .server(1)
            .with_accepted_loss(Loss::Keys)
            .start()
            .await
            .unwrap();
        let list = async |token: &str| {
            Client::<Job>::new(&site.machine("laptop"), FIRST, token)?
                .list()
                .await
        };
        let first = server.token(Role::Client);
        list(&first).await.unwrap();
        let bearer = |token: &str| connection::parse_token(token).unwrap().bearer();
        let pinned_anew = first.replace(&bearer(&first), &bearer(&issued));
        assert_fails(list(&pinned_anew).await, Denied, "secret is wrong");
    });
}

#[test]
fn server_that_went_back_in_time_keeps_the_backups_with_its_lost_data() {
    on_site(async |site| {
        let backups = site.backups.clone().with_retention(1);
        site.found().await.stop().await;
        site.copy("s1", "older");
        let mut kept = vec![];
        for _ in 0..2 {
            site.copy("older", "s1");
            let server = site.server(1).start().await.unwrap();
            site.sleep(SECOND).await;
            server.back_up(&backups).await.unwrap();
            site.sleep(SECOND).await;
            kept.push(server.back_up(&backups).await.unwrap());
            server.stop().await;
        }
        assert_eq!(backups.list().unwrap(), kept);
    });
}

#[test]
fn interrupted_restore_excuses_no_older_store() {
    on_site(async |site| {
        site.found().await.stop().await;
        site.copy("s1/store", "older");
        let server = site.server(1).start().await.unwrap();
        server.back_up(&site.backups).await.unwrap();
        server.stop().await;

        site.remove("s1/store");
        site.restore().await.unwrap();
        // It is the last file that a restore writes.
        site.remove("s1/store/identity");
        assert_eq!(
            site.server(1).start().await.unwrap_err().loss(),
            Some(Loss::Store)
        );
        site.copy("older", "s1/store");
        assert_eq!(
            site.server(1).start().await.unwrap_err().loss(),
            Some(Loss::History)
        );
    });
}

#[test]
fn member_with_other_keys_refuses_to_start_without_its_peers() {
    on_site(async |site| {
        site.server(3).start().await.unwrap().stop().await;
        let first = site.found().await;
        site.joining(2, 1).start().await.unwrap().stop().await;
        first.stop().await;
        site.copy("s1/server", "own");

        site.copy("s3/server", "s1/server");
        assert_fails(site.server(1).start().await, Failed, "different clusters");
        site.remove("s1/server");
        let accepting = site.server(1).with_accepted_loss(Loss::Keys);
        assert_fails(accepting.start().await, Failed, "only the former keys");

        site.sleep(SECOND).await;
        site.copy("own", "s1/server");
        futures::try_join!(site.server(1).start(), site.server(2).start()).unwrap();
    });
}

#[test]
fn server_with_peers_does_not_accept_a_store_from_before_they_joined() {
    on_site(async |site| {
        site.found().await.stop().await;
        site.copy("s1/store", "alone");
        let first = site.server(1).start().await.unwrap();
        let _second = site.joining(2, 1).start().await.unwrap();
        site.sleep(10 * SECOND).await;
        first.stop().await;
        site.copy("alone", "s1/store");

        let accepting = site.server(1).with_accepted_loss(Loss::History);

        assert_fails(accepting.start().await, Failed, "may have a newer one");
    });
}

#[test]
fn backup_interval_that_is_not_positive_is_refused() {
    on_site(async |site| {
        let server = |cron| {
            site.server(1)
                .with_backups(site.backups.clone().with_cron(cron))
        };
        for cron in ["@every 0s", "@every -1h"] {
            assert_fails(server(cron).start().await, Invalid, "a positive interval");
        }
        server("@every 1s").start().await.unwrap();
    });
}
