//! The page on PostgreSQL.

use super::{machines::Machines, tutorials::SERVER_READY};
use luthier_lab::{
    manual::{Block, block},
    postgres::Postgres,
};

#[test]
fn snapshot_moves_a_cluster_from_raft_to_postgres_and_back() {
    let machines = Machines::new(&[]);
    let [.., machine] = machines.all();
    let database = Postgres::start();
    let start = |mut block: Block| {
        block.text = block.text.replace("$DATABASE_URL", &database.url());
        machine.start(&block, SERVER_READY)
    };
    let create = |name: &str| {
        machine.sh(&format!(
            "kubectl create secret generic {name} --from-literal=k={name}"
        ))
    };
    let values = || {
        machine.sh("kubectl get secrets -o go-template='{{range .items}}{{.data.k | base64decode}} {{end}}'")
    };
    let on_raft = machine.spawn("luthier server", SERVER_READY);
    create("a");
    drop(on_raft);

    let moved = start(block("postgres-move"));
    create("b");
    drop(moved);
    let restarted = start(block("postgres-server"));
    assert_eq!(values(), "a b ");
    drop(restarted);

    let _back = start(block("postgres-move-back"));
    drop(database);
    create("c");
    assert_eq!(values(), "a b c ");
}
