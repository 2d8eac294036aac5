//! Three servers as processes, under the faults of a real deployment.

mod renumbering;
mod workload;

use crate::{connect, until};
use luthier_env::Env;
use luthier_lab::{
    Daemon,
    postgres::{Postgres, Proxy, url_of},
};
use luthier_store::Store;
use luthier_store_etcd::{ClientOptions, EtcdStore};
use luthier_store_raft::testing::check;
use std::{path::Path, process::Command, sync::Arc};
use workload::Workload;

const SERVERS: usize = 3;

/// Starts a process that serves the store at `url`, and returns a client of it.
async fn start_server(url: &str, log: &Path) -> (Daemon, Arc<dyn Store>) {
    let test = std::env::current_exe().expect("the test should have a path");
    let program = test.with_file_name("").join("../examples/etcd-gateway");
    assert!(
        program.exists(),
        "this test needs etcd-gateway: run `cargo build --examples`"
    );
    let mut command = Command::new(program);
    command.arg(url);
    let daemon = Daemon::start(command, log, "http://").expect("the server should start");

    let options = ClientOptions::new([daemon.log().trim()]);
    let client = EtcdStore::connect(&Env::real(), options).await;
    (daemon, Arc::new(client.expect("the server should respond")))
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_linearizable_under_kills_cuts_and_a_failover() {
    let mut primary = Postgres::start();
    let standby = primary.start_synchronous_standby();
    let proxy = Proxy::start(primary.address());
    let url = url_of(&[proxy.address(), standby.address()]);
    let log = |index| standby.path(&format!("server-{index}.log"));
    let mut daemons = Vec::new();
    let mut clients = Vec::new();
    for index in 0..SERVERS {
        let (daemon, client) = start_server(&url, &log(index)).await;
        daemons.push(daemon);
        clients.push(client);
    }
    let workload = Workload::start(clients);

    for round in 0..luthier_lab::few_or_all(3, 30) {
        workload.progress_on_all_servers().await;
        proxy.lose_replies(5);
        until("replies are lost", async || proxy.replies_to_lose() == 0).await;

        workload.progress_on_all_servers().await;
        let index = round % SERVERS;
        daemons[index].signal("KILL");
        let (daemon, client) = start_server(&url, &log(index)).await;
        daemons[index] = daemon;
        workload.replace(index, client);

        workload.progress_on_all_servers().await;
        primary.kill();
        primary.resume();
    }
    until("a checkpoint is written", async || {
        primary.sql("SELECT pos FROM luthier.checkpoints WHERE is_complete") != "0"
    })
    .await;
    workload.progress_on_all_servers().await;
    primary.kill();
    standby.promote();
    workload.progress_on_all_servers().await;
    let mut history = workload.finish().await;

    let skipped = connect(&url).await.skipped_revisions();
    renumbering::close_gaps(&mut history, &skipped);
    let order = check(&history).unwrap_or_else(|violation| panic!("{violation}"));
    eprintln!(
        "{} operations, {} revisions, {} of them by writes with an unknown outcome",
        history.operations.len(),
        order.revisions(),
        order.found()
    );
}
