//! Listeners, subprocesses, `exec` and stalls.

use super::*;
use crate::{FailureKind, Simulation};
use std::{
    fs::File,
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    os::unix::process::{CommandExt, ExitStatusExt},
};

#[test]
fn dialer_reaches_a_listener_unless_it_is_on_loopback() {
    let program = program(|| {
        let private = TcpListener::bind("127.0.0.1:9090").unwrap();
        let own = TcpStream::connect("localhost:9090").unwrap();
        assert_eq!(private.accept().unwrap().1, own.local_addr().unwrap());

        let (mut stream, peer) = TcpListener::bind("0.0.0.0:8443").unwrap().accept().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), peer);
        write!(stream, "{:?}", elapsed()).unwrap();
    });

    crate::run(1, async |sim| {
        let host = Recorder::new(&sim.env);
        let dialer = host.dialer.clone();
        let client = async {
            sim.env.sleep(30 * SECOND).await;
            let dialer = lock(&dialer).take().unwrap();
            for port in [80, 9090] {
                assert_eq!(
                    dialer.connect(port).unwrap_err().kind(),
                    ErrorKind::ConnectionRefused
                );
            }
            let mut answer = String::new();
            dialer
                .connect(8443)
                .unwrap()
                .read_to_string(&mut answer)
                .await
                .unwrap();
            assert_eq!(answer, "30s");
        };
        futures::future::join(host.run(program), client).await;
    });
}

#[test]
fn subprocess_without_hooks_reaches_only_the_host_and_waits_in_virtual_time() {
    let mut subprocess = part("subprocess", || {
        assert_eq!(env::var_os("LD_PRELOAD"), None);
        assert!(UdpSocket::bind("127.0.0.1:0").is_err());
        assert!(TcpStream::connect(env::var("TAKEN").unwrap()).is_err());

        let mut stream = TcpStream::connect(ECHO).unwrap();
        stream.set_nodelay(true).unwrap();
        assert_eq!(stream.peer_addr().unwrap().to_string(), ECHO);
        stream.write_all(b"ping").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read_to_end(&mut vec![]).unwrap(), 4);
    });
    let program = program(|| {
        assert_eq!(subprocess.status().unwrap().code(), Some(DONE));
        assert_eq!(subprocess.output().unwrap().status.code(), Some(DONE));
        assert_eq!(elapsed(), 2 * ECHO_DELAY);
    });

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    execute(
        1,
        program.with_env("TAKEN", listener.local_addr().unwrap().to_string()),
    );
}

#[test]
fn subprocess_that_waits_for_its_parent_does_not_hold_the_clock() {
    let mut worker = part("worker", || assert_eq!(std::io::stdin().lines().count(), 0));
    let program = program(|| {
        let mut worker = worker.stdin(process::Stdio::piped()).spawn().unwrap();
        thread::sleep(1000 * SECOND);
        assert_eq!(worker.wait().unwrap().code(), Some(DONE));
    });
    execute(1, program);
}

#[test]
fn subprocess_ends_when_the_test_is_killed() {
    // The lock belongs to the open file, which the subprocess shares as its input.
    let mut sleeper = part("sleeper", || thread::sleep(Duration::MAX));
    let program = program(|| {
        let file = File::open(env::var("LOCK").unwrap()).unwrap();
        file.lock().unwrap();
        let mut sleeper = sleeper.stdin(file).spawn().unwrap();
        let test = std::os::unix::process::parent_id().cast_signed();
        // SAFETY: It has no preconditions.
        unsafe { libc::kill(test, libc::SIGKILL) };
        sleeper.wait().unwrap();
    });
    let mut test = part("test", || {
        execute(1, program.with_env("LOCK", env::var("LOCK").unwrap()));
    });

    let lock = tempfile::NamedTempFile::new().unwrap();
    let status = test.env("LOCK", lock.path()).status().unwrap();
    assert_eq!(status.signal(), Some(libc::SIGKILL));
    // It returns once the subprocess has ended.
    lock.as_file().lock().unwrap();
}

#[test]
fn program_stays_in_virtual_time_after_exec() {
    let mut successor = part("successor", || {
        thread::sleep(1000 * SECOND);
        assert_eq!(elapsed(), 1500 * SECOND);
        TcpStream::connect(ECHO).unwrap();
    });
    let program = program(|| {
        thread::sleep(500 * SECOND);
        panic!("{}", successor.exec());
    });
    execute(1, program);
}

#[test]
fn panic_of_a_thread_of_an_executable_is_reported() {
    let program = program(|| assert!(thread::spawn(|| panic!("planted")).join().is_err()));
    let panics = execute(1, program).panics;
    assert!(
        matches!(&panics[..], [only] if only.ends_with(":\nplanted")),
        "{panics:?}"
    );
}

#[test]
fn program_that_holds_the_clock_fails_the_run_with_the_cause() {
    let mut sleeper = part("sleeper", || thread::sleep(Duration::MAX));
    let program = program(|| match &*env::var("CAUSE").unwrap() {
        "has a subprocess" => drop(sleeper.status()),
        // SAFETY: It waits for no files, and without a timeout.
        "waits in a way" => {
            _ = unsafe { libc::syscall(libc::SYS_ppoll, 0_usize, 0_usize, 0_usize, 0_usize) }
        }
        _ => loop {
            std::hint::spin_loop();
        },
    });

    for cause in ["has a subprocess", "waits in a way", "computes"] {
        let program = program.clone().with_env("CAUSE", cause);
        let failure = Simulation::new(1)
            .with_stall_limit(SECOND)
            .try_run(async move |sim| {
                program
                    .run("p", &sim.env, &mut Recorder::new(&sim.env))
                    .await
            });
        let failure = failure.unwrap_err();
        assert_eq!(failure.kind(), FailureKind::Stall);
        assert!(
            failure
                .to_string()
                .contains(&format!("program \"p\" {cause}")),
            "{failure}"
        );
    }
}
