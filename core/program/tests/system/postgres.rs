//! A fleet that keeps its state in PostgreSQL.

use crate::sandbox::{Sandbox, assert_has};
use luthier_lab::postgres::{PASSWORD, Postgres};

fn create(sandbox: &Sandbox, name: &str) {
    let game = format!("name: {name}\nspec: {{ map: harbour, command: [sleep, '600'] }}\n");
    sandbox.write("game.yaml", game);
    sandbox.sh("arena apply game.yaml");
}

#[test]
fn servers_outlast_a_restart_of_their_database_and_refuse_an_older_one() {
    luthier_lab::isolate().unwrap();
    let sandbox = Sandbox::new();
    let mut database = Postgres::start();
    let store = format!("--datastore-endpoint {}", database.url());
    let (first, address) = sandbox.server("first", &store);
    let join = format!("--address 127.0.0.1:7500 --join {address} --token-file first/server.token");
    let (mut second, second_address) = sandbox.server("second", &format!("{store} {join}"));
    sandbox.connect(&address, "first");
    create(&sandbox, "early");
    let backup = database.copy();

    database.kill();
    database.resume();
    create(&sandbox, "late");

    assert!(!first.log().contains(PASSWORD));
    drop(first);
    sandbox.connect(&second_address, "first");
    let listed = sandbox.sh("arena list");
    assert!(
        listed.contains("early") && listed.contains("late"),
        "{listed}"
    );

    // A start saves the server's position.
    drop(second);
    second = sandbox.server("second", &format!("{store} {join}")).0;
    database.kill();
    database.restore(&backup);
    database.resume();

    assert!(!second.wait(), "the server has not failed");
    assert_has(&second.log(), "went back in time");
    for _ in 0..2 {
        let start = format!("arena server --data-dir second {store} {join}");
        assert_has(&sandbox.fails(1, &start), "--accept-loss History");
    }
    let _accepted = sandbox.server("second", &format!("{store} {join} --accept-loss history"));
    let listed = sandbox.sh("arena list");
    assert!(
        listed.contains("early") && !listed.contains("late"),
        "{listed}"
    );
}

#[test]
fn accepted_loss_that_spans_a_restart_of_the_database_needs_few_writes() {
    luthier_lab::isolate().unwrap();
    let sandbox = Sandbox::new();
    let mut database = Postgres::start();
    let store = format!("--datastore-endpoint {}", database.url());
    drop(sandbox.server("only", &store));
    let backup = database.copy();
    database.kill();
    database.resume();
    drop(sandbox.server("only", &store));
    database.kill();
    database.restore(&backup);
    database.resume();

    let _accepted = sandbox.server("only", &format!("{store} --accept-loss history"));

    let entries = database.sql("SELECT max(pos) FROM luthier.journal");
    assert!(entries.parse::<u64>().unwrap() < 1000, "{entries}");
}
