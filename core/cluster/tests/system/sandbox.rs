//! Programs in a sandbox, in virtual and in real time.
#![allow(clippy::unwrap_used, reason = "tests")]

use k8s_openapi::api::{coordination::v1::Lease, core::v1::ConfigMap};
use luthier::testing::{Builder, Disturbance, Identity, Main, Process, Result, TestCluster, secs};
use std::{
    env,
    fs::{self, File, Permissions},
    io::{BufRead, BufReader},
    net::TcpListener,
    os::unix::{
        fs::PermissionsExt,
        net::{UnixDatagram, UnixListener},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The folder of a test that runs again in a process of its own.
const FOLDER_VARIABLE: &str = "SANDBOX_TEST_FOLDER";
const NOBODY: u32 = 65_534;
const PRELUDE: &str = r#"
import os, sys, time
from _socket import *
def dial(address, family=AF_INET):
    s = socket(family)
    s.connect(address)
    return s
def create(name, path='api/v1/namespaces/default/configmaps', more='', metadata=''):
    body = '{"metadata":{"name":"%s"%s}%s}' % (name, metadata, more)
    s = dial(('kubernetes.default.svc', 80))
    head = f'POST /{path} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(body)}'
    s.sendall(f'{head}\r\n\r\n{body}'.encode())
    return int(s.recv(99).split()[1])
def fails(action):
    try: action()
    except OSError: return True
"#;

fn real_time() -> Builder {
    TestCluster::builder().api_only().with_real_time(secs(3))
}

/// Starts a script, which then creates the ConfigMap `NAME-done` and stays.
fn python(c: &TestCluster, name: &str, script: &str, args: &[&str]) -> Process {
    let script = format!("{PRELUDE}{script}\ncreate('{name}-done')\ntime.sleep(9999)");
    let main = Main::executable("/usr/bin/python3").with_args(["-Sc", &script]);
    c.process_main(name, Identity::admin(), main.with_args(args).with_sandbox())
}

async fn until_done(c: &TestCluster, name: &str) -> Result {
    c.until::<ConfigMap>(&format!("{name}-done"), |_| true)
        .await
        .map(drop)
}

/// Returns the command that runs the current test again, with `folder` as its home.
fn again(folder: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.args(["--exact", "--nocapture", thread::current().name().unwrap()]);
    command.env(FOLDER_VARIABLE, folder).env("HOME", folder);
    command.env("TMPDIR", folder).current_dir(folder);
    command
}

#[test]
fn program_reaches_nothing_of_the_machine_with_and_without_root() {
    const SCRIPT: &str = r#"
assert open('notes').read() == 'mine'
assert fails(lambda: open('notes', 'w')) and fails(lambda: os.mkdir('new'))
assert open('named').read() == '' and os.listdir('.kube') == []
assert fails(lambda: dial('stream', AF_UNIX))
os.symlink(os.path.abspath('stream'), '/tmp/link')
assert fails(lambda: dial('/tmp/link', AF_UNIX))
assert fails(lambda: socket(AF_UNIX, SOCK_DGRAM).sendto(b'x', 'datagram'))
assert fails(lambda: dial(('127.0.0.1', int(sys.argv[1]))))
assert sorted(filter(str.isdigit, os.listdir('/proc'))) == ['1', '2']
assert open('/var/run/secrets/kubernetes.io/serviceaccount/namespace').read() == 'default'
for folder in ['/tmp', '/dev/shm', os.environ['HOME']]: open(folder + '/own', 'x')
"#;
    if env::var_os(FOLDER_VARIABLE).is_none() {
        luthier_lab::require::root();
        for user in [0, NOBODY] {
            let folder = tempfile::tempdir_in("/tmp").unwrap();
            fs::set_permissions(&folder, Permissions::from_mode(0o777)).unwrap();
            let mut command = again(folder.path());
            command.env("KUBECONFIG", folder.path().join("named"));
            assert!(command.uid(user).gid(user).status().unwrap().success());
        }
        return;
    }

    fs::create_dir(".kube").unwrap();
    for file in ["notes", "named", ".kube/config"] {
        fs::write(file, "mine").unwrap();
    }
    let _stream = UnixListener::bind("stream").unwrap();
    let _datagram = UnixDatagram::bind("datagram").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for builder in [real_time(), TestCluster::builder().api_only()] {
        let result = builder.try_run(1, async move |c| {
            python(&c, "op", SCRIPT, &[&port.to_string()]);
            until_done(&c, "op").await
        });
        result.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn program_has_fixed_addresses_wherever_the_machine_allows_that() {
    let is_allowed = Command::new("setarch").args(["-R", "true"]).status();
    let expected = if is_allowed.unwrap().success() {
        0x0004_0000
    } else {
        0
    };
    let script = format!("assert int(open('/proc/self/personality').read(), 16) == {expected}");

    TestCluster::builder().api_only().run(1, async move |c| {
        let _program = python(&c, "probe", &script, &[]);
        until_done(&c, "probe").await
    });
}

#[test]
fn names_lead_to_mocks_and_other_hosts_are_refused_by_name() {
    const SCRIPT: &str = r#"
assert dial(('DB.test', 5432)).recv(99) == b'db.test:5432'
assert dial(('localhost', 8200)).recv(99) == b'localhost:8200'
assert fails(lambda: dial(('other.test', 443)))
for address, family in [('/tmp/own', AF_UNIX), (('127.0.0.1', 80), AF_INET)]:
    own = socket(family)
    own.bind(address)
    own.listen()
    dial(address, family)
print('all is well')
"#;
    real_time().run(1, async |c| {
        for host in ["db.test:5432", "localhost:8200"] {
            c.mock_tcp(host, move |mut stream| async move {
                stream.write_all(host.as_bytes()).await
            });
        }
        python(&c, "op", SCRIPT, &[]);
        until_done(&c, "op").await?;

        let log = c.log().join("\n");
        assert!(
            log.contains("refused a connection to other.test:443"),
            "{log}"
        );
        assert!(log.contains("all is well"), "{log}");
        Ok(())
    });
}

#[test]
fn two_programs_accept_connections_on_the_same_port() {
    const SCRIPT: &str = r#"
own = socket()
own.bind(('', 443))
own.listen()
os.write(own._accept()[0], gethostname().encode())
"#;
    for builder in [real_time(), TestCluster::builder().api_only()] {
        builder.run(1, async |c| {
            for process in ["a", "b"].map(|name| python(&c, name, SCRIPT, &[])) {
                let greeting = process.connect(443).await?.read_u8().await?;
                assert_eq!([greeting], process.name().as_bytes());
                until_done(&c, process.name()).await?;
            }
            Ok(())
        });
    }
}

#[test]
fn lease_of_a_killed_program_is_free_at_its_next_start() {
    const SCRIPT: &str = r#"
create('lock', 'apis/coordination.k8s.io/v1/namespaces/default/leases', ',"spec":{"holderIdentity":"a","leaseDurationSeconds":15}')
"#;
    real_time().run(1, async |c| {
        let is_held = |lease: &Lease| lease.spec.as_ref().unwrap().holder_identity.is_some();
        let op = python(&c, "op", SCRIPT, &[]);
        until_done(&c, "op").await?;
        c.until::<Lease>("lock", is_held).await?;

        op.restart();
        c.until::<Lease>("lock", |lease| !is_held(lease))
            .await
            .map(drop)
    });
}

#[test]
fn older_lock_of_a_killed_program_is_free_at_its_next_start() {
    const SCRIPT: &str = r#"
import json
record = json.dumps(json.dumps({"holderIdentity": "a", "leaseDurationSeconds": 15}))
create('lock', metadata=',"annotations":{"control-plane.alpha.kubernetes.io/leader":%s}' % record)
"#;
    real_time().run(1, async |c| {
        let is_held = |lock: &ConfigMap| {
            let mut records = lock.metadata.annotations.iter().flatten();
            records.any(|(_, record)| record.contains(r#""a""#))
        };
        let op = python(&c, "op", SCRIPT, &[]);
        until_done(&c, "op").await?;
        c.until::<ConfigMap>("lock", is_held).await?;

        op.restart();
        c.until::<ConfigMap>("lock", |lock| !is_held(lock))
            .await
            .map(drop)
    });
}

#[test]
fn daemon_of_a_program_ends_when_the_test_is_killed() {
    const SCRIPT: &str = r#"
import fcntl
lock = open('lock')
fcntl.flock(lock, fcntl.LOCK_SH)
if os.fork() == 0:
    os.setsid()
    time.sleep(9999)
"#;
    if let Some(folder) = env::var_os(FOLDER_VARIABLE).map(PathBuf::from) {
        File::create(folder.join("lock")).unwrap();
        return real_time().run(1, async |c| {
            python(&c, "op", SCRIPT, &[]);
            until_done(&c, "op").await?;
            println!("locked");
            std::future::pending().await
        });
    }

    let folder = tempfile::tempdir().unwrap();
    let mut test = again(folder.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(test.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().ends_with("locked")));
    let lock = File::open(folder.path().join("lock")).unwrap();
    let was_locked = lock.try_lock().is_err();
    test.kill().unwrap();
    test.wait().unwrap();

    assert!(was_locked);
    // It returns once no process of the sandbox is left.
    lock.lock().unwrap();
    // The process that removes the run's files holds the output open.
    lines.for_each(drop);
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
}

mod large {
    use super::*;

    #[test]
    fn search_in_real_time_finds_only_the_program_that_a_crash_breaks() {
        for (script, findings) in [
            ("if create('first') == 201: create('second')", 1),
            ("create('first'); create('second')", 0),
        ] {
            let search = real_time().explore(async move |c| {
                python(&c, "op", script, &[]);
                until_done(&c, "op").await
            });
            let found = search
                .with_disturbances([Disturbance::Crash])
                .try_run()
                .unwrap();
            assert_eq!(found.findings().len(), findings, "{found}");
        }
    }
}
