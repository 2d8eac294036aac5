//! Members as processes that talk over TCP: one becomes three, and the leader is killed again and again.

mod connections;
mod hostile;
mod operations;

use luthier_env::{Env, RealDisk};
use luthier_pki::{Authority, Directory, ServerIdentity, Subject, Template};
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
const MASTERS: &str = "luthier:masters";
const LONG: Duration = Duration::from_secs(60);

fn is_master(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|s| s.groups.iter().any(|g| g == MASTERS))
}

/// What a member of the group shows and trusts.
fn tls(env: &Env, authority: &Authority, group: &str) -> Tls {
    let serves = Template::server("master", [NAME]).with_group(group);
    let speaks = Template::client("master").with_group(group);
    let issue = |template| authority.issue(env, template).expect("a certificate");
    let identity = ServerIdentity::new(&issue(&serves)).expect("good");
    let pem = authority.certificate_pem();
    let server = luthier_pki::server_config(env, &identity, pem).expect("good");
    let client = luthier_pki::client_config(env, pem, Some(&issue(&speaks))).expect("good");
    let name = ServerName::try_from(NAME).expect("a name");
    Tls::new(server, Arc::new(client), name, is_master)
}

/// One that nobody else takes while its member is closed: on a loopback address of this process, below the ephemeral ports.
fn new_address() -> SocketAddr {
    static PORT: AtomicU16 = AtomicU16::new(21_000);
    let host = Ipv4Addr::from(0x7f80_0000 | std::process::id());
    (host, PORT.fetch_add(1, Ordering::Relaxed)).into()
}

async fn transport(env: &Env, tls: Tls) -> Arc<TcpTransport> {
    TcpTransport::bind(env, new_address(), tls)
        .await
        .expect("a port")
}

async fn open(env: &Env, dir: &Path, tls: Tls, join: &[String]) -> (Arc<RaftStore>, String) {
    let transport = transport(env, tls).await;
    let address = transport.address().to_string();
    let network = Network::new(transport, address.clone()).with_join(join);
    let disk = Arc::new(RealDisk::new(dir).expect("a directory"));
    let store = RaftStore::open_member(env, disk, small(), network);
    let store = env.timeout(LONG * 2, store).await.expect("in time");
    (Arc::new(store.expect("opens")), address)
}

fn small() -> Options {
    Options::default().with_log(256 << 10, 1 << 20)
}

async fn until(env: &Env, what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let end = env.now() + LONG * 2;
    while !holds().await {
        assert!(env.now() < end, "{what}");
        env.sleep(Duration::from_millis(20)).await;
    }
}

async fn voters(store: &RaftStore) -> usize {
    let all = store.members().await.unwrap_or_default();
    all.iter().filter(|m| m.votes).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_becomes_three_and_one_again_while_it_serves() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let authority = Authority::create(&env, "luthier").expect("an authority");
    let tls = || tls(&env, &authority, MASTERS);
    let path = |name| dir.path().join(name);
    // it began alone, without any network
    let a = RaftStore::open(&env, path("a"), small()).await;
    let a = Arc::new(a.expect("new"));
    for i in 0..300 {
        a.put(format!("k{i}"), vec![b'x'; 3000])
            .await
            .expect("writes");
    }
    let writer = {
        let (a, inside) = (a.clone(), env.clone());
        env.spawn("writer", async move {
            let mut count = 0u64;
            while voters(&a).await < 3 {
                count += 1;
                a.put("n", count.to_string())
                    .await
                    .expect("it serves all the time");
                inside.sleep(Duration::from_millis(1)).await;
            }
            count
        })
    };
    let transport = transport(&env, tls()).await;
    let first = transport.address().to_string();
    let network = Network::new(transport, first.clone());
    a.connect(network).await.expect("it has none yet");
    let (b, _) = open(&env, &path("b"), tls(), std::slice::from_ref(&first)).await;
    let (c, _) = open(&env, &path("c"), tls(), &[first]).await;
    let count = writer.await.expect("it wrote");
    let all = |store: Arc<RaftStore>| async move {
        let all = store.range(RangeRequest::new(KeyRange::all())).await;
        all.expect("reads").kvs
    };
    assert_eq!(
        b.get("n").await.expect("reads").expect("there").value,
        count.to_string()
    );
    assert_eq!(all(a.clone()).await.len(), 301);
    assert_eq!(all(a.clone()).await, all(c.clone()).await);
    let at = c.put("by", "a follower").await.expect("writes");
    assert_eq!(
        a.get("by").await.expect("reads").expect("there").modified,
        at
    );

    // the one that leads goes in peace, and nobody has to wait for an election
    for (gone, left) in [(&a, &b), (&c, &b)] {
        left.remove_member(gone.member()).await.expect("removed");
        until(&env, "it is out", async || {
            let left = left.members().await.expect("answers");
            left.iter().all(|m| m.id != gone.member())
        })
        .await;
        let why = env.timeout(LONG, gone.stopped()).await.expect("it is told");
        assert_eq!(why.kind(), &ErrorKind::Member(MemberRefusal::Removed));
    }
    b.put("alone", "again").await.expect("writes");
    assert_eq!(voters(&b).await, 1);
    let e = b.remove_member(b.member()).await.expect_err("the last one");
    assert_eq!(e.kind(), &ErrorKind::Member(MemberRefusal::QuorumAtRisk));
    b.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_member_has_goes_on_when_the_others_are_lost() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let authority = Authority::create(&env, "luthier").expect("an authority");
    let tls = || tls(&env, &authority, MASTERS);
    let path = |name| dir.path().join(name);
    let none = RaftStore::read(&env, path("a")).await.expect_err("nothing");
    assert_eq!(none.kind(), &ErrorKind::Invalid);
    let (a, first) = open(&env, &path("a"), tls(), &[]).await;
    let (b, second) = open(&env, &path("b"), tls(), std::slice::from_ref(&first)).await;
    until(&env, "both vote", async || voters(&a).await == 2).await;
    let last = b.put("k", "kept").await.expect("writes");
    let id = a.member();
    let third = new_address();
    let announced = a
        .add_member(&third.to_string(), false)
        .await
        .expect("announced");
    b.close().await;
    a.close().await;

    let refused = RaftStore::open(&env, path("a"), small()).await;
    assert_eq!(refused.expect_err("two").kind(), &ErrorKind::Invalid);
    let found = RaftStore::read(&env, path("a")).await.expect("whole");
    assert_eq!((found.member, found.members.len()), (id, 3));
    assert_eq!(found.state.status().revision, last);
    let left = RaftStore::recover(&env, path("a")).await.expect("recovers");
    assert_eq!(left.members.len(), 1);

    let a = open_again(&env, &path("a"), tls(), &first).await;
    assert_eq!(
        a.get("k").await.expect("reads").expect("there").value,
        "kept"
    );
    let now = a.put("k", "new").await.expect("it decides alone");
    assert!(now.0 > last.0 + 1_000_000, "others may have had later ones");
    let old = a.watch(WatchRequest::new("k").with_after(last)).await;
    let told = old.err().expect("it may have seen what is lost");
    assert!(matches!(told.kind(), ErrorKind::Compacted { .. }));
    // who was lost and comes back is told, and does no harm
    let transport = TcpTransport::bind(&env, second.parse().expect("an address"), tls()).await;
    let network = Network::new(transport.expect("free"), second);
    let disk = Arc::new(RealDisk::new(path("b")).expect("a directory"));
    let opens = RaftStore::open_member(&env, disk, small(), network);
    let opened = env.timeout(LONG, opens).await.expect("it is told");
    assert_eq!(
        opened.expect_err("no member").kind(),
        &ErrorKind::Member(MemberRefusal::Removed)
    );
    a.put("k", "newer").await.expect("it goes on");
    // whoever starts where one was expected before is a new member
    let transport = TcpTransport::bind(&env, third, tls()).await.expect("free");
    let network = Network::new(transport, third.to_string()).with_join([first]);
    let disk = Arc::new(RealDisk::new(path("c")).expect("a directory"));
    let opens = RaftStore::open_member(&env, disk, small(), network);
    let c = env
        .timeout(LONG, opens)
        .await
        .expect("in time")
        .expect("joins");
    assert_ne!(c.member(), announced);
    c.close().await;
    a.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_get_nowhere() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let authority = Authority::create(&env, "luthier").expect("an authority");
    let path = |name| dir.path().join(name);
    let (store, address) = open(&env, &path("a"), tls(&env, &authority, MASTERS), &[]).await;
    store.put("k", "1").await.expect("writes");
    let another = Authority::create(&env, "luthier").expect("an authority");
    let node = tls(&env, &authority, "system:nodes");
    for stranger in [tls(&env, &another, MASTERS), node] {
        let transport = transport(&env, stranger).await;
        let network = Network::new(transport.clone(), transport.address().to_string());
        let disk = Arc::new(RealDisk::new(path("stranger")).expect("a directory"));
        let join = network.with_join([address.clone()]);
        let opens = RaftStore::open_member(&env, disk, small(), join);
        let opened = env.timeout(Duration::from_secs(2), opens).await;
        assert!(opened.is_err(), "it was let in");
    }
    // bytes that are no TLS, and none at all
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 5000], &[]] {
        let mut stream = std::net::TcpStream::connect(&address).expect("it listens");
        let _ = stream.write_all(bytes);
    }
    assert_eq!(store.members().await.expect("answers").len(), 1);
    store.put("k", "2").await.expect("it goes on");
    store.close().await;
}

/// A member in a process of its own.
struct Member {
    child: Child,
    dir: PathBuf,
}

/// What members say.
enum Said {
    Address(usize, String),
    Id(usize, u64),
    Leads(u64),
    Wrote(String, Revision),
}

const DIR: &str = "LUTHIER_TEST_MEMBER";
const JOIN: &str = "LUTHIER_TEST_JOIN";
const TEST: &str = "no_acknowledged_write_is_lost_when_leaders_are_killed";

impl Member {
    fn start(number: usize, dir: &Path, join: &[String], say: &mpsc::Sender<Said>) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", TEST, "--nocapture"])
            .env(DIR, dir)
            .env(JOIN, join.join(","))
            .stdout(Stdio::piped())
            .spawn()
            .expect("the member runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let say = say.clone();
        let read = move || {
            for line in lines.map_while(Result::ok) {
                let words: Vec<_> = line.split(' ').collect();
                let number_of = |text: &str| text.parse().expect("a number");
                let said = match words[..] {
                    ["address", address] => Said::Address(number, address.to_owned()),
                    ["id", id] => Said::Id(number, number_of(id)),
                    ["leads", id] => Said::Leads(number_of(id)),
                    ["wrote", key, at] => Said::Wrote(key.to_owned(), Revision(number_of(at))),
                    _ => continue,
                };
                if say.send(said).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().spawn(read).expect("a thread");
        Self {
            child,
            dir: dir.to_owned(),
        }
    }

    fn kill(&mut self) {
        self.child.kill().expect("it ran");
        self.child.wait().expect("it ended");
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
        .expect("a runtime");
    if let Ok(dir) = std::env::var(DIR) {
        return runtime.block_on(member(Path::new(&dir)));
    }
    let dir = tempfile::tempdir().expect("a directory");
    let env = runtime.block_on(async { Env::real() });
    let authority = load(&env, dir.path());

    let (say, said) = mpsc::channel();
    let next = || {
        said.recv_timeout(LONG * 2)
            .expect("somebody says something")
    };
    let mut acknowledged = BTreeMap::new();
    let mut addresses = BTreeMap::new();
    let mut ids = BTreeMap::new();
    let mut members = vec![Member::start(0, &dir.path().join("0"), &[], &say)];
    let (mut kills, mut leader, mut since) = (0, 0, 0);
    // how long nobody could write, each time
    let (mut before, mut silence, mut silences) = (env.now(), Duration::ZERO, vec![]);
    while kills < 4 || since <= 300 {
        match next() {
            Said::Address(number, address) => {
                addresses.insert(number, address);
            }
            Said::Id(number, id) => {
                ids.insert(number, id);
                if members.len() < 3 {
                    let all: Vec<_> = addresses.values().cloned().collect();
                    let number = members.len();
                    let place = dir.path().join(number.to_string());
                    members.push(Member::start(number, &place, &all, &say));
                }
            }
            Said::Leads(id) => leader = id,
            Said::Wrote(key, at) => {
                acknowledged.insert(key, at);
                since += 1;
                silence = silence.max(env.now() - before);
                before = env.now();
            }
        }
        let leads = ids.iter().find(|(_, id)| **id == leader).map(|(n, _)| *n);
        if ids.len() == 3
            && since > 300
            && kills < 4
            && let Some(number) = leads
        {
            silences.extend((kills > 0).then_some(silence));
            (before, silence) = (env.now(), Duration::ZERO);
            members[number].kill();
            ids.remove(&number);
            (kills, leader, since) = (kills + 1, 0, 0);
            let all: Vec<_> = addresses.values().cloned().collect();
            let place = members[number].dir.clone();
            members[number] = Member::start(number, &place, &all, &say);
        }
    }
    silences.push(silence);
    silences.sort_unstable();
    eprintln!("without a leader, nobody could write for {silences:?}");
    assert!(silences[1] < Duration::from_secs(2), "{silences:?}");
    while ids.len() < 3 {
        if let Said::Id(number, id) = next() {
            ids.insert(number, id);
        }
    }
    members.iter_mut().for_each(Member::kill);
    drop(say);
    for said in said.iter() {
        if let Said::Wrote(key, at) = said {
            acknowledged.insert(key, at);
        }
    }
    // what two of the three have is what the cluster has
    runtime.block_on(async {
        let opened = (0..3).map(|i| {
            let place = dir.path().join(i.to_string());
            let tls = tls(&env, &authority, MASTERS);
            let (env, all) = (env.clone(), addresses.clone());
            async move { open_again(&env, &place, tls, &all[&i]).await }
        });
        let stores = futures::future::join_all(opened).await;
        for store in &stores {
            let found = store.list("").await.expect("reads").1;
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

/// With the address that the others know: nobody is there to be told of another.
async fn open_again(env: &Env, dir: &Path, tls: Tls, address: &str) -> Arc<RaftStore> {
    let at = address.parse().expect("an address");
    let transport = TcpTransport::bind(env, at, tls)
        .await
        .expect("its port is free");
    let disk = Arc::new(RealDisk::new(dir).expect("a directory"));
    let network = Network::new(transport, address);
    let store = RaftStore::open_member(env, disk, small(), network);
    let store = env.timeout(LONG * 2, store).await.expect("in time");
    Arc::new(store.expect("opens"))
}

fn load(env: &Env, dir: &Path) -> Arc<Authority> {
    let pki = Directory::open(env.clone(), dir.join("pki")).expect("a folder");
    pki.authority().clone()
}

/// Writes new keys from several tasks at once, and says each that was acknowledged, until it is killed.
async fn member(dir: &Path) {
    let env = Env::real();
    let authority = load(&env, dir.parent().expect("below the certificates"));
    let join = std::env::var(JOIN).unwrap_or_default();
    let join: Vec<_> = join
        .split(',')
        .filter(|a| !a.is_empty())
        .map(str::to_owned)
        .collect();
    // the port it had before, so that two who start at once find each other
    let kept = dir.with_extension("address");
    let before = fs::read_to_string(&kept).unwrap_or("127.0.0.1:0".to_owned());
    let tls = tls(&env, &authority, MASTERS);
    let at = before.parse().expect("an address");
    let transport = TcpTransport::bind(&env, at, tls).await.expect("a port");
    let address = transport.address().to_string();
    fs::write(&kept, &address).expect("written");
    println!("address {address}");
    let disk = Arc::new(RealDisk::new(dir).expect("a directory"));
    let network = Network::new(transport, address).with_join(join);
    let store = RaftStore::open_member(&env, disk, small(), network).await;
    let store = Arc::new(store.expect("opens"));
    println!("id {}", store.member());
    let start = store.status().await.map_or(0, |s| s.revision.0);
    let id = store.member();
    let write = async |task: u64| {
        for i in 0u64.. {
            let key = format!("{id:x}/{start}/{task}/{i}");
            match store.put(key.clone(), vec![b'x'; 300]).await {
                Ok(at) => println!("wrote {key} {at}"),
                // while there is no leader; what is not acknowledged may be there or not
                Err(e) => eprintln!("{e}"),
            }
        }
    };
    let tell = async {
        loop {
            let all = store.members().await.unwrap_or_default();
            if let Some(leader) = all.iter().find(|m| m.leads && m.id == id) {
                println!("leads {}", leader.id);
            }
            env.sleep(Duration::from_millis(100)).await;
        }
    };
    let writes = futures::future::join_all((0..4).map(write));
    // an orphan must not run for ever
    let all = async { futures::join!(writes, tell) };
    let _ = env.timeout(Duration::from_secs(300), all).await;
}
