//! The succession of a leader that is lost with its server.

use super::{loops::Apps, site::*, *};
use luthier_env::lock;
use std::sync::Mutex;

/// The clients with which the user's loop was made, one for each term.
type Terms = Arc<Mutex<Vec<Client<Job>>>>;

/// Starts three servers with a loop, of which the first leads.
async fn three(site: &Site, are_others_earlier: bool) -> (Vec<Server>, Terms) {
    site.found().await.stop().await;
    let terms = Terms::default();
    let mut servers = vec![];
    for number in 1..=3 {
        let mut builder = match number {
            1 => site.server(1),
            _ => site.joining(number, 1),
        };
        if are_others_earlier && number > 1 {
            builder = builder.posing_as_previous();
        }
        let terms = terms.clone();
        let builder = builder.with_loop(move |client| {
            lock(&terms).push(client.clone());
            Apps::new(client)
        });
        servers.push(builder.start().await.unwrap());
    }
    site.sleep(10 * SECOND).await;
    (servers, terms)
}

/// Cuts off the first server, and returns the time until another has the term.
async fn time_to_successor(site: &Site, witness: &Server) -> Duration {
    let client = Client::<Job>::new(
        &site.machine("laptop"),
        "10.0.0.2:7000",
        &witness.token(Role::Client),
    );
    let client = client.unwrap();
    assert_eq!(client.leader().await.unwrap().as_deref(), Some(FIRST));

    site.sim.network.isolate("s1");
    let cut = site.sim.env.now();
    while !matches!(client.leader().await, Ok(Some(leader)) if leader != FIRST) {
        site.sleep(SECOND / 20).await;
    }
    site.sim.env.now() - cut
}

#[test]
fn silent_leader_is_replaced_before_its_lease_ends_and_its_loops_are_not() {
    on_site(async |site| {
        let (servers, terms) = three(&site, false).await;
        assert!(time_to_successor(&site, &servers[1]).await < 3 * SECOND);
        assert_eq!(lock(&terms).len(), 1);

        while lock(&terms).len() == 1 {
            site.sleep(SECOND / 20).await;
        }
        let deposed = lock(&terms)[0].clone();
        assert_fails(deposed.get("web").await, ErrorKind::Revoked, "term");
    });
}

#[test]
fn silent_leader_keeps_its_lease_beside_servers_of_an_earlier_release() {
    on_site(async |site| {
        let (servers, _) = three(&site, true).await;
        assert!(time_to_successor(&site, &servers[1]).await > 6 * SECOND);
    });
}

#[test]
fn leader_keeps_its_term_while_another_server_is_silent() {
    on_site(async |site| {
        let (_servers, terms) = three(&site, false).await;
        site.sim.network.isolate("s3");
        site.sleep(MINUTE).await;
        assert_eq!(lock(&terms).len(), 1);
    });
}
