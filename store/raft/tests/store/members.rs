//! Tests of members over TCP, also as separate processes: growing from one member to three,
//! recovery, and repeatedly killing the leader.

mod connections;
mod hostile;
mod operations;

use luthier_env::{Env, RealDisk};
use luthier_lab::wait;
use luthier_pki::{CertificateAuthority, CertificateTemplate, PkiDir, ServerIdentity, Subject};
use luthier_store::{
    ErrorKind, KeyRange, MemberRefusal, Membership, RangeRequest, Revision, Store, StoreExt,
    WatchRequest,
};
use luthier_store_raft::{Network, Options, RaftStore, TcpTransport, Tls};
use rustls_pki_types::{CertificateDer, ServerName};
use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
        mpsc,
    },
    time::Duration,
};

const NAME: &str = "store.luthier";
const SERVER_GROUP: &str = "luthier:masters";
const TIMEOUT: Duration = Duration::from_secs(60);

fn is_server(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|s| s.groups.iter().any(|g| g == SERVER_GROUP))
}

/// Returns the TLS configuration for a member of `group`.
fn tls(env: &Env, authority: &CertificateAuthority, group: &str) -> Tls {
    let server_params = CertificateTemplate::server("master", [NAME]).with_group(group);
    let client_params = CertificateTemplate::client("master").with_group(group);
    let issue = |template| {
        authority
            .issue(env, template)
            .expect("failed to issue the certificate")
    };
    let identity = ServerIdentity::new(&issue(&server_params)).expect("invalid TLS configuration");
    let pem = authority.certificate_pem();
    let server =
        luthier_pki::server_config(env, &identity, pem).expect("invalid TLS configuration");
    let client = luthier_pki::client_config(env, pem, Some(&issue(&client_params)))
        .expect("invalid TLS configuration");
    let name = ServerName::try_from(NAME).expect("invalid server name");
    Tls::new(server, Arc::new(client), name, is_server)
}

/// Returns an address that stays free while its member is closed: a loopback address specific to
/// this process, with a port below the ephemeral range.
fn new_address() -> SocketAddr {
    static PORT: AtomicU16 = AtomicU16::new(21_000);
    let host = Ipv4Addr::from(0x7f80_0000 | std::process::id());
    (host, PORT.fetch_add(1, Ordering::Relaxed)).into()
}

async fn transport(env: &Env, tls: Tls) -> Arc<TcpTransport> {
    TcpTransport::bind(env, new_address(), tls)
        .await
        .expect("failed to bind")
}

async fn open(env: &Env, dir: &Path, tls: Tls, join: &[String]) -> (Arc<RaftStore>, String) {
    let transport = transport(env, tls).await;
    let address = transport.address().to_string();
    let network = Network::new(transport, address.clone()).with_join(join);
    let disk = Arc::new(RealDisk::new(dir).expect("failed to create the directory"));
    let store = RaftStore::open_member(env, disk, small(), network);
    let store = env.timeout(TIMEOUT * 2, store).await.expect("timed out");
    (Arc::new(store.expect("failed to open the store")), address)
}

fn small() -> Options {
    Options::default().with_log(256 << 10, 1 << 20)
}

async fn until(env: &Env, what: &str, holds: impl AsyncFnMut() -> bool) {
    let interval = Duration::from_millis(20);
    let sleep = |duration| env.sleep(duration);
    wait::until(what, TIMEOUT * 2, interval, sleep, holds).await;
}

async fn voters(store: &RaftStore) -> usize {
    let all = store.members().await.unwrap_or_default();
    all.iter().filter(|m| m.votes).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_three_members_and_shrinks_to_one_while_serving() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let authority = CertificateAuthority::create(&env, "luthier").expect("failed to create the CA");
    let tls = || tls(&env, &authority, SERVER_GROUP);
    let path = |name| dir.path().join(name);
    // The first member starts without a network.
    let a = RaftStore::open(&env, path("a"), small()).await;
    let a = Arc::new(a.expect("failed to create the store"));
    for i in 0..300 {
        a.put(format!("k{i}"), vec![b'x'; 3000])
            .await
            .expect("write failed");
    }
    let writer = {
        let (a, inside) = (a.clone(), env.clone());
        env.spawn("writer", async move {
            let mut count = 0u64;
            while voters(&a).await < 3 {
                count += 1;
                a.put("n", count.to_string())
                    .await
                    .expect("a write failed while members joined");
                inside.sleep(Duration::from_millis(1)).await;
            }
            count
        })
    };
    let transport = transport(&env, tls()).await;
    let first = transport.address().to_string();
    let network = Network::new(transport, first.clone());
    a.connect(network).await.expect("connect failed");
    let (b, _) = open(&env, &path("b"), tls(), std::slice::from_ref(&first)).await;
    let (c, _) = open(&env, &path("c"), tls(), &[first]).await;
    let count = writer.await.expect("the writer panicked");
    let all = |store: Arc<RaftStore>| async move {
        let all = store.range(RangeRequest::new(KeyRange::all())).await;
        all.expect("read failed").kvs
    };
    assert_eq!(
        b.get("n")
            .await
            .expect("read failed")
            .expect("the key is missing")
            .value,
        count.to_string()
    );
    assert_eq!(all(a.clone()).await.len(), 301);
    assert_eq!(all(a.clone()).await, all(c.clone()).await);
    let at = c.put("by", "a follower").await.expect("write failed");
    assert_eq!(
        a.get("by")
            .await
            .expect("read failed")
            .expect("the key is missing")
            .modified,
        at
    );

    // The leader transfers leadership before it leaves, so no client waits for an election.
    for (gone, left) in [(&a, &b), (&c, &b)] {
        left.remove_member(gone.member())
            .await
            .expect("failed to remove the member");
        until(&env, "the member is removed", async || {
            let left = left.members().await.expect("request failed");
            left.iter().all(|m| m.id != gone.member())
        })
        .await;
        let cause = env
            .timeout(TIMEOUT, gone.stopped())
            .await
            .expect("the member did not learn of its removal");
        assert_eq!(cause.kind(), &ErrorKind::Member(MemberRefusal::Removed));
    }
    b.put("alone", "again").await.expect("write failed");
    assert_eq!(voters(&b).await, 1);
    let e = b
        .remove_member(b.member())
        .await
        .expect_err("the last member was removed");
    assert_eq!(e.kind(), &ErrorKind::Member(MemberRefusal::QuorumAtRisk));
    b.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_member_is_recovered_after_loss_of_quorum() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let authority = CertificateAuthority::create(&env, "luthier").expect("failed to create the CA");
    let tls = || tls(&env, &authority, SERVER_GROUP);
    let path = |name| dir.path().join(name);
    let none = RaftStore::read(&env, path("a"))
        .await
        .expect_err("a missing directory was read");
    assert_eq!(none.kind(), &ErrorKind::Invalid);
    let (a, first) = open(&env, &path("a"), tls(), &[]).await;
    let (b, second) = open(&env, &path("b"), tls(), std::slice::from_ref(&first)).await;
    until(&env, "both vote", async || voters(&a).await == 2).await;
    let last = b.put("k", "kept").await.expect("write failed");
    let id = a.member();
    let third = new_address();
    let announced = a
        .add_member(&third.to_string(), false)
        .await
        .expect("failed to add the member");
    b.close().await;
    a.close().await;

    let rejected = RaftStore::open(&env, path("a"), small()).await;
    assert_eq!(
        rejected
            .expect_err("a cluster member was opened without a network")
            .kind(),
        &ErrorKind::Invalid
    );
    let found = RaftStore::read(&env, path("a"))
        .await
        .expect("failed to load the state");
    assert_eq!((found.member, found.members.len()), (id, 3));
    assert_eq!(found.state.status().revision, last);
    let left = RaftStore::recover(&env, path("a"))
        .await
        .expect("recovery failed");
    assert_eq!(left.members.len(), 1);

    let a = open_again(&env, &path("a"), tls(), &first).await;
    assert_eq!(
        a.get("k")
            .await
            .expect("read failed")
            .expect("the key is missing")
            .value,
        "kept"
    );
    let now = a
        .put("k", "new")
        .await
        .expect("a write failed after recovery");
    assert!(
        now.0 > last.0 + 1_000_000,
        "recovery did not bump the revision"
    );
    let old = a.watch(WatchRequest::new("k").with_after(last)).await;
    let error = old
        .err()
        .expect("a watch from before the recovery was accepted");
    assert!(matches!(error.kind(), ErrorKind::Compacted { .. }));
    // A former member that returns learns of its removal, and does no harm.
    let transport = TcpTransport::bind(&env, second.parse().expect("invalid address"), tls()).await;
    let network = Network::new(transport.expect("failed to bind"), second);
    let disk = Arc::new(RealDisk::new(path("b")).expect("failed to create the directory"));
    let opens = RaftStore::open_member(&env, disk, small(), network);
    let opened = env
        .timeout(TIMEOUT, opens)
        .await
        .expect("the member did not learn of its removal");
    assert_eq!(
        opened.expect_err("a removed member was opened").kind(),
        &ErrorKind::Member(MemberRefusal::Removed)
    );
    a.put("k", "newer").await.expect("write failed");
    // A node that starts at the address of a member added before the recovery gets a new ID.
    let transport = TcpTransport::bind(&env, third, tls())
        .await
        .expect("failed to bind");
    let network = Network::new(transport, third.to_string()).with_join([first]);
    let disk = Arc::new(RealDisk::new(path("c")).expect("failed to create the directory"));
    let opens = RaftStore::open_member(&env, disk, small(), network);
    let c = env
        .timeout(TIMEOUT, opens)
        .await
        .expect("timed out")
        .expect("failed to join");
    assert_ne!(c.member(), announced);
    c.close().await;
    a.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_without_a_member_certificate_cannot_join() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let authority = CertificateAuthority::create(&env, "luthier").expect("failed to create the CA");
    let path = |name| dir.path().join(name);
    let (store, address) = open(&env, &path("a"), tls(&env, &authority, SERVER_GROUP), &[]).await;
    store.put("k", "1").await.expect("write failed");
    let another = CertificateAuthority::create(&env, "luthier").expect("failed to create the CA");
    let node = tls(&env, &authority, "system:nodes");
    for outsider in [tls(&env, &another, SERVER_GROUP), node] {
        let transport = transport(&env, outsider).await;
        let network = Network::new(transport.clone(), transport.address().to_string());
        let disk =
            Arc::new(RealDisk::new(path("stranger")).expect("failed to create the directory"));
        let join = network.with_join([address.clone()]);
        let opens = RaftStore::open_member(&env, disk, small(), join);
        let opened = env.timeout(Duration::from_secs(2), opens).await;
        assert!(opened.is_err(), "an unauthorized peer joined");
    }
    // Send bytes that are not TLS, and no bytes at all.
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 5000], &[]] {
        let mut stream = std::net::TcpStream::connect(&address).expect("failed to connect");
        let _ = stream.write_all(bytes);
    }
    assert_eq!(store.members().await.expect("request failed").len(), 1);
    store.put("k", "2").await.expect("write failed");
    store.close().await;
}

/// A member that runs as a child process.
struct Member {
    child: Child,
    dir: PathBuf,
}

/// A line of a child's output.
enum ChildEvent {
    Address(usize, String),
    Id(usize, u64),
    Leads(u64),
    Wrote(String, Revision),
}

const DIR: &str = "LUTHIER_TEST_MEMBER";
const JOIN: &str = "LUTHIER_TEST_JOIN";
const TEST: &str = "members::no_acknowledged_write_is_lost_when_leaders_are_killed";

impl Member {
    fn start(
        number: usize,
        dir: &Path,
        join: &[String],
        sender: &mpsc::Sender<ChildEvent>,
    ) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("the test binary has no path"))
            // Without `--quiet`, libtest on one thread prints the test's name before the address.
            .args(["--exact", TEST, "--nocapture", "--quiet"])
            .env(DIR, dir)
            .env(JOIN, join.join(","))
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to spawn the child");
        let lines = BufReader::new(child.stdout.take().expect("stdout is not piped")).lines();
        let sender = sender.clone();
        let read = move || {
            for line in lines.map_while(Result::ok) {
                let words: Vec<_> = line.split(' ').collect();
                let number_of = |text: &str| text.parse().expect("invalid number");
                let event = match words[..] {
                    ["address", address] => ChildEvent::Address(number, address.to_owned()),
                    ["id", id] => ChildEvent::Id(number, number_of(id)),
                    ["leads", id] => ChildEvent::Leads(number_of(id)),
                    ["wrote", key, at] => {
                        ChildEvent::Wrote(key.to_owned(), Revision(number_of(at)))
                    }
                    _ => continue,
                };
                if sender.send(event).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new()
            .spawn(read)
            .expect("failed to spawn the thread");
        Self {
            child,
            dir: dir.to_owned(),
        }
    }

    fn kill(&mut self) {
        self.child.kill().expect("failed to kill the child");
        self.child.wait().expect("failed to wait for the child");
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_leaders_are_killed() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("failed to build the runtime");
    if let Ok(dir) = std::env::var(DIR) {
        return runtime.block_on(member(Path::new(&dir)));
    }
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let env = runtime.block_on(async { Env::real() });
    let authority = load(&env, dir.path());

    let (sender, events) = mpsc::channel();
    let next = || {
        events
            .recv_timeout(TIMEOUT * 2)
            .expect("timed out waiting for output from the children")
    };
    let mut acknowledged = BTreeMap::new();
    let mut addresses = BTreeMap::new();
    let mut ids = BTreeMap::new();
    let mut members = vec![Member::start(0, &dir.path().join("0"), &[], &sender)];
    let (mut kills, mut leader, mut since) = (0, 0, 0);
    while kills < 4 || since <= 300 {
        match next() {
            ChildEvent::Address(number, address) => {
                addresses.insert(number, address);
            }
            ChildEvent::Id(number, id) => {
                ids.insert(number, id);
                if members.len() < 3 {
                    let all: Vec<_> = addresses.values().cloned().collect();
                    let number = members.len();
                    let data_dir = dir.path().join(number.to_string());
                    members.push(Member::start(number, &data_dir, &all, &sender));
                }
            }
            ChildEvent::Leads(id) => leader = id,
            ChildEvent::Wrote(key, at) => {
                acknowledged.insert(key, at);
                since += 1;
            }
        }
        let leads = ids.iter().find(|(_, id)| **id == leader).map(|(n, _)| *n);
        if ids.len() == 3
            && since > 300
            && kills < 4
            && let Some(number) = leads
        {
            members[number].kill();
            ids.remove(&number);
            (kills, leader, since) = (kills + 1, 0, 0);
            let all: Vec<_> = addresses.values().cloned().collect();
            let data_dir = members[number].dir.clone();
            members[number] = Member::start(number, &data_dir, &all, &sender);
        }
    }
    while ids.len() < 3 {
        if let ChildEvent::Id(number, id) = next() {
            ids.insert(number, id);
        }
    }
    members.iter_mut().for_each(Member::kill);
    drop(sender);
    for event in events.iter() {
        if let ChildEvent::Wrote(key, at) = event {
            acknowledged.insert(key, at);
        }
    }
    // Reopen the cluster, and check that every member has all acknowledged writes.
    runtime.block_on(async {
        let opened = (0..3).map(|i| {
            let data_dir = dir.path().join(i.to_string());
            let tls = tls(&env, &authority, SERVER_GROUP);
            let (env, all) = (env.clone(), addresses.clone());
            async move { open_again(&env, &data_dir, tls, &all[&i]).await }
        });
        let stores = futures::future::join_all(opened).await;
        for store in &stores {
            let found = store.list("").await.expect("read failed").1;
            let found: BTreeMap<_, _> = found.iter().map(|kv| (&kv.key[..], kv.modified)).collect();
            for (key, revision) in &acknowledged {
                assert_eq!(found.get(key.as_bytes()), Some(revision), "{key}");
            }
        }
        for store in &stores {
            store.close().await;
        }
    });
}

/// Reopens a member at its previous address, because no peer is running that could record a new
/// one.
async fn open_again(env: &Env, dir: &Path, tls: Tls, address: &str) -> Arc<RaftStore> {
    let at = address.parse().expect("invalid address");
    let transport = TcpTransport::bind(env, at, tls)
        .await
        .expect("failed to bind");
    let disk = Arc::new(RealDisk::new(dir).expect("failed to create the directory"));
    let network = Network::new(transport, address);
    let store = RaftStore::open_member(env, disk, small(), network);
    let store = env.timeout(TIMEOUT * 2, store).await.expect("timed out");
    Arc::new(store.expect("failed to open the store"))
}

fn load(env: &Env, dir: &Path) -> Arc<CertificateAuthority> {
    let pki = PkiDir::open(env.clone(), dir.join("pki")).expect("failed to open the PKI directory");
    pki.authority().clone()
}

/// Runs a member that writes new keys from several tasks and prints each acknowledged write, until
/// it is killed.
async fn member(dir: &Path) {
    let env = Env::real();
    let authority = load(
        &env,
        dir.parent().expect("the data directory has no parent"),
    );
    let join = std::env::var(JOIN).unwrap_or_default();
    let join: Vec<_> = join
        .split(',')
        .filter(|a| !a.is_empty())
        .map(str::to_owned)
        .collect();
    // Reuse the previous port, so that two members that restart together find each other.
    let address_file = dir.with_extension("address");
    let before = fs::read_to_string(&address_file).unwrap_or("127.0.0.1:0".to_owned());
    let tls = tls(&env, &authority, SERVER_GROUP);
    let at = before.parse().expect("invalid address");
    let transport = TcpTransport::bind(&env, at, tls)
        .await
        .expect("failed to bind");
    let address = transport.address().to_string();
    fs::write(&address_file, &address).expect("write failed");
    println!("address {address}");
    let disk = Arc::new(RealDisk::new(dir).expect("failed to create the directory"));
    let network = Network::new(transport, address).with_join(join);
    let store = RaftStore::open_member(&env, disk, small(), network).await;
    let store = Arc::new(store.expect("failed to open the store"));
    println!("id {}", store.member());
    let start = store.status().await.map_or(0, |s| s.revision.0);
    let id = store.member();
    let write = async |task: u64| {
        for i in 0u64.. {
            let key = format!("{id:x}/{start}/{task}/{i}");
            match store.put(key.clone(), vec![b'x'; 300]).await {
                Ok(at) => println!("wrote {key} {at}"),
                // Expected while there is no leader. The write may or may not have been applied.
                Err(e) => eprintln!("{e}"),
            }
        }
    };
    let report_leader = async {
        loop {
            let all = store.members().await.unwrap_or_default();
            if let Some(leader) = all.iter().find(|m| m.leads && m.id == id) {
                println!("leads {}", leader.id);
            }
            env.sleep(Duration::from_millis(100)).await;
        }
    };
    let writes = futures::future::join_all((0..4).map(write));
    // The timeout keeps an orphaned child from running forever.
    let all = async { futures::join!(writes, report_leader) };
    let _ = env.timeout(Duration::from_secs(300), all).await;
}
