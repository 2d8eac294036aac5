//! Backups, lost or older state, and the renewal of keys.

use super::{site::*, *};
use ErrorKind::{Denied, Exists, Failed, Invalid, Revoked, Unavailable};
use luthier_store::StoreExt;
use serde_json::Value;

const DAY_NANOS: i64 = 86_400 * 1_000_000_000;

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
        careless(1).start().await.unwrap();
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
        site.remove("b/agent/position");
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
                site.remove("a/agent/position");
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
fn agent_renews_its_key_and_needs_a_token_only_after_its_certificate_has_expired() {
    on_site(async |site| {
        let key = || {
            let file = std::fs::read(site.path("a/agent/identity.json")).unwrap();
            serde_json::from_slice::<Value>(&file).unwrap()["content"]["key"].take()
        };
        let server = site.found().await;
        let host = Host::new(&site.sim.env);
        let agent = site.agent("a", &host);
        site.run("db", "a").await;
        let before = runs(&host).await;
        server.revoke_token("agents").await.unwrap();

        let first = key();
        site.clock.jump(200 * DAY_NANOS);
        site.sleep(MINUTE + 5 * SECOND).await;
        assert_ne!(key(), first);
        site.stop(agent).await;
        site.clock.jump(200 * DAY_NANOS);
        let agent = site.agent("a", &host);
        site.run("web", "a").await;
        site.stop(agent).await;

        site.clock.jump(400 * DAY_NANOS);
        let agent = site.agent("a", &host);
        assert!(
            site.sim
                .env
                .timeout(10 * SECOND, site.run("late", "a"))
                .await
                .is_err()
        );
        site.stop(agent).await;
        let token = server.issue_token(Role::Agent, MINUTE).await.unwrap();
        luthier_env::select! {
            ended = host.agent(&site.machine("a"), "a").run(FIRST, &token) => panic!("{ended:?}"),
            () = site.run("late", "a") => {}
        }
        assert!(runs(&host).await.contains(&before[0]));
    });
}
