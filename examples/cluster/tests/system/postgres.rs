//! Clusters that keep their state in PostgreSQL.

use crate::sandbox::Sandbox;
use luthier_lab::postgres::{PASSWORD, PgBouncer, Postgres};

const VERSION_OF: &str = "-o jsonpath={.metadata.resourceVersion}";

#[test]
fn two_servers_share_a_database_behind_a_pooler_and_outlast_its_restart() {
    let [first, second] = [(); 2].map(|()| Sandbox::new());
    let mut database = Postgres::start();
    let pooler = PgBouncer::start(&database);
    let flags = ["--datastore-endpoint", &pooler.url()];
    let first_server = first.server(&flags);
    let keys = first.data().join("pki");
    second.sh(&format!("mkdir data; cp -a {} data", keys.display()));
    let _second_server = second.server(&[&flags[..], &["--node-name", "second"]].concat());
    let version = first.sh(&format!(
        "kubectl create secret generic early --from-literal=k=v {VERSION_OF}"
    ));

    database.kill();
    database.resume();
    first.sh("kubectl create secret generic late --from-literal=k=v");

    let events = second.sh(&format!(
        "kubectl get --raw \
         '/api/v1/namespaces/default/secrets?watch&timeoutSeconds=2&resourceVersion={version}'"
    ));
    assert!(
        events.starts_with(r#"{"type":"ADDED""#) && events.contains("late"),
        "{events}"
    );
    first.sh(
        "luthier snapshot save saved --data-dir data; luthier backup save backup --data-dir data",
    );
    first.sh(&format!("! grep -r {PASSWORD} data backup server.log"));
    drop(first_server);
    assert_eq!(
        second.sh("kubectl get secret late -o jsonpath={.data.k}"),
        "dg=="
    );

    // The record has no password.
    let refusal = first.fails("luthier server --disable-agent --data-dir data --bind-address $IP");
    assert!(
        refusal.contains("pass its --datastore-endpoint"),
        "{refusal}"
    );
    let _again = first.server(&["--datastore-user", &format!("app:{PASSWORD}")]);
    first.sh("kubectl get secret late");
}

#[test]
fn database_that_went_back_stops_the_server_until_the_loss_is_accepted() {
    let sandbox = Sandbox::new();
    let mut database = Postgres::start();
    let url = database.url();
    let flags = ["--datastore-endpoint", &url];
    let mut server = sandbox.server(&flags);
    sandbox.sh("kubectl create configmap kept");
    let backup = database.copy();
    let lost = sandbox.sh(&format!("kubectl create configmap lost {VERSION_OF}"));
    // A start saves the server's position.
    drop(server);
    server = sandbox.server(&flags);

    database.kill();
    database.restore(&backup);
    database.resume();

    assert!(!server.wait(), "the server has not failed");
    assert!(
        server.log().contains("went back in time"),
        "{}",
        server.log()
    );
    let start = format!(
        "luthier server --disable-agent --data-dir data --node-ip $IP --bind-address $IP \
         --datastore-endpoint {url}"
    );
    for _ in 0..2 {
        let refusal = sandbox.fails(&start);
        assert!(refusal.contains("--change-setting history"), "{refusal}");
    }
    let _accepted = sandbox.server(&[&flags[..], &["--change-setting", "history"]].concat());
    let new = sandbox.sh(&format!("kubectl create configmap lost {VERSION_OF}"));
    assert!(new.parse::<u64>().unwrap() > lost.parse().unwrap());
    sandbox.sh("kubectl get configmap kept");
}

#[test]
fn url_in_a_configuration_file_may_have_several_hosts() {
    let sandbox = Sandbox::new();
    let database = Postgres::start();
    let url = format!(
        "postgres://app:{PASSWORD}@127.0.0.1:1,{}/app",
        database.address()
    );
    sandbox.file("config.yaml", format!("datastore-endpoint: {url}\n"));

    let server = sandbox.server(&["--config", "config.yaml"]);

    assert_eq!(database.sql("SELECT format FROM luthier.store"), "1");
    assert!(!server.log().contains(PASSWORD));
}

mod large {
    use super::*;

    /// Returns the failed scenarios and the totals. A few scenarios expect an API server alone.
    fn replay(sandbox: &Sandbox, datastore: &[&str]) -> String {
        let alone = ["--disable-scheduler", "--disable-controller-manager"];
        let _server = sandbox.server(&[&alone[..], datastore].concat());
        let recordings = concat!(env!("CARGO_MANIFEST_DIR"), "/../../xtask/recordings");
        sandbox.sh(&format!(
            "python3 -B {recordings}/replay/main.py --lenient --insecure --server https://$IP:6443 \
             --client-cert data/pki/admin.pem --client-key data/pki/admin.pem \
             {recordings}/apiserver >replayed || true
             grep '^FAIL\\|passed' replayed"
        ))
    }

    #[test]
    fn recorded_exchanges_give_the_same_results_as_on_raft() {
        let on_raft = replay(&Sandbox::new(), &[]);
        let database = Postgres::start();

        let on_postgres = replay(&Sandbox::new(), &["--datastore-endpoint", &database.url()]);

        assert_eq!(on_postgres, on_raft);
        assert!(on_raft.matches("FAIL").count() < 10, "{on_raft}");
    }
}
