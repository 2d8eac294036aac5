//! Directories that are copied on one machine.

use super::{site::*, *};

#[test]
fn copy_of_an_agent_starts_only_once_its_original_has_stopped() {
    on_site(async |site| {
        let server = site.found().await;
        let (identity, connection) = site.identity("a", "a").await;
        site.copy("a", "copy");

        let copy = Host::new(&site.sim.env).agent(&site.machine("copy"), "a");
        let refused = copy.run(FIRST, &server.token(Role::Agent)).await;
        assert_fails(refused, ErrorKind::Failed, "is a copy of");
        heartbeat(&connection, identity.process).await.unwrap();

        drop(identity);
        let (identity, connection) = site.identity("copy", "a").await;
        heartbeat(&connection, identity.process).await.unwrap();
    });
}

#[test]
fn copy_of_a_running_server_is_refused_only_if_it_has_peers() {
    on_site(async |site| {
        let _first = site.found().await;
        site.copy("s1", "s3");
        site.server(3).start().await.unwrap().stop().await;

        let _second = site.joining(2, 1).start().await.unwrap();
        site.sleep(10 * SECOND).await;
        site.copy("s1", "s4");

        assert_fails(
            site.server(4).start().await,
            ErrorKind::Failed,
            "is a copy of",
        );
    });
}
