//! The renewal and the expiry of agents' certificates.

use super::{site::*, *};
use ErrorKind::Denied;

#[test]
fn agent_renews_its_key_and_needs_a_token_only_after_its_certificate_has_expired() {
    on_site(async |site| {
        let key = || site.stored("a/agent")["key"].take();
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

#[test]
fn replaced_key_is_refused_once_its_successor_was_shown_and_returns_only_with_a_token() {
    on_site(async |site| {
        let _server = site.found().await;
        let (mut identity, connection) = site.identity("a", "a").await;
        heartbeat(&connection, identity.process).await.unwrap();
        site.copy("a", "older");
        // As on another machine, the copy cannot see its original.
        site.remove("older/agent/luthier-place.json");
        let (mut older, former) = site.identity("older", "a").await;

        site.clock.jump(92 * DAY_NANOS);
        identity.maintain(&connection).await;
        heartbeat(&former, identity.process).await.unwrap();
        heartbeat(&connection, identity.process).await.unwrap();
        assert_fails(
            heartbeat(&former, identity.process).await,
            Denied,
            "replaced",
        );
        let refusal = heartbeat(&former, older.process).await.unwrap_err();
        heartbeat(&connection, identity.process).await.unwrap();

        // A clock that is set back does not make the next certificate a replaced one.
        site.clock.jump(-10 * DAY_NANOS);
        assert!(older.recover(refusal).await.is_continue());
        heartbeat(&former, older.process).await.unwrap();
    });
}

#[test]
fn agent_that_was_off_for_years_returns_to_a_store_that_never_saw_its_key() {
    on_site(async |site| {
        let server = site.found().await;
        let (mut identity, connection) = site.identity("a", "a").await;
        heartbeat(&connection, identity.process).await.unwrap();
        server.back_up(&site.backups).await.unwrap();
        let first = site.stored("a/agent")["key"].take();
        site.clock.jump(92 * DAY_NANOS);
        identity.maintain(&connection).await;
        assert_ne!(site.stored("a/agent")["key"], first);
        drop(identity);
        server.stop().await;

        site.remove("s1");
        site.restore().await.unwrap();
        site.clock.jump(800 * DAY_NANOS);
        let _server = site.server(1).start().await.unwrap();
        let host = Host::new(&site.sim.env);
        site.agent("a", &host).detach();
        site.sim
            .env
            .timeout(MINUTE, site.run("web", "a"))
            .await
            .unwrap();
    });
}

#[test]
fn failed_renewals_and_joins_back_off() {
    on_site(async |site| {
        let server = site.found().await;
        let (mut identity, connection) = site.identity("a", "a").await;
        server.stop().await;
        site.clock.jump(400 * DAY_NANOS);
        let error = heartbeat(&connection, identity.process).await.unwrap_err();
        site.take_connects();

        for _ in 0..30 {
            identity.maintain(&connection).await;
            site.sleep(MINUTE).await;
        }
        assert!((4..=7).contains(&site.take_connects()));
        for _ in 0..30 {
            assert!(identity.recover(error.clone()).await.is_continue());
            site.sleep(SECOND).await;
        }
        assert!((4..=7).contains(&site.take_connects()));
    });
}
