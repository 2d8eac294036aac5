//! Simulations in a binary with `interpose!()`, which the other tests must not have.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the subject is code that uses the system directly"
)]
#![allow(clippy::unwrap_used, reason = "the programs are parts of tests")]

use luthier_env::Env;
use luthier_sim::{
    FailureKind, Simulation,
    interposition::{Host, Main, Socket},
    run,
};
use std::{
    collections::HashSet,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    os::unix::process::ExitStatusExt,
    pin::Pin,
    process::{Command, ExitStatus},
    sync::mpsc,
    task::{Context, Poll, ready},
    thread,
    time::{Duration, Instant, SystemTime},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    signal::unix::{SignalKind, signal},
};

luthier_sim::interpose!();

const START: u64 = 1_767_225_600;
const SECOND: Duration = Duration::from_secs(1);
/// More than a socket's buffer holds.
const LARGE_BYTES: usize = 1 << 20;

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Returns the random bytes and the orders of maps that this thread sees.
fn entropy() -> [String; 3] {
    let mut bytes = [0; 13];
    getrandom::fill(&mut bytes).unwrap();
    let ahash = HashSet::<_, ahash::RandomState>::from_iter(0..32);
    [
        format!("{bytes:?}"),
        format!("{:?}", HashSet::<_>::from_iter(0..32)),
        format!("{ahash:?}"),
    ]
}

/// A host that echoes each connection to `echo:7`, and sends SIGTERM after an hour.
struct Recorder {
    env: Env,
    lines: Vec<String>,
    panics: Vec<String>,
    until_signal: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Host for Recorder {
    fn connect(&mut self, host: &str, mut socket: Socket) -> bool {
        let echo = async move {
            let mut bytes = vec![];
            socket.read_to_end(&mut bytes).await?;
            socket.write_all(&bytes).await
        };
        let is_known = host == "echo:7";
        if is_known {
            self.env.spawn("echo", echo).detach();
        }
        is_known
    }

    fn log(&mut self, line: &str) {
        self.lines.push(line.to_owned());
    }

    fn panicked(&mut self, message: &str) {
        self.panics.push(message.to_owned());
    }

    fn poll_signal(&mut self, cx: &mut Context<'_>) -> Poll<i32> {
        let Some(timer) = &mut self.until_signal else {
            return Poll::Pending;
        };
        ready!(timer.as_mut().poll(cx));
        self.until_signal = None;
        Poll::Ready(libc::SIGTERM)
    }

    fn is_stopped(&self) -> bool {
        false
    }
}

fn execute(seed: u64, program: Main) -> (ExitStatus, Recorder) {
    run(seed, async |sim| {
        let mut host = Recorder {
            env: sim.env.clone(),
            lines: vec![],
            panics: vec![],
            until_signal: Some(sim.env.sleep(3600 * SECOND)),
        };
        (program.run("p", &sim.env, &mut host).await.unwrap(), host)
    })
}

#[test]
fn system_clock_follows_a_run_and_no_other_thread() {
    let real = unix_seconds();
    let simulation = Simulation::new(1).with_start_time(SystemTime::UNIX_EPOCH + 1000 * SECOND);
    let outside = simulation.run(async |sim| {
        let started = Instant::now();
        sim.env.sleep(300 * SECOND).await;
        assert_eq!((unix_seconds(), started.elapsed()), (1300, 300 * SECOND));
        assert_eq!(tokio::time::Instant::now().into_std(), Instant::now());
        assert_eq!(
            tokio::task::spawn_blocking(unix_seconds).await.unwrap(),
            1300
        );
        thread::spawn(unix_seconds).join().unwrap()
    });
    assert!(outside > real / 2, "{outside}");
}

#[test]
fn seed_determines_entropy_and_hash_orders_only_inside_a_run() {
    let inside = |seed| run(seed, async |_| entropy());
    assert_eq!(inside(1), inside(1));
    for (first, second) in [(inside(1), inside(2)), (entropy(), entropy())] {
        assert!(first.iter().zip(&second).all(|(a, b)| a != b), "{first:?}");
    }
}

#[test]
fn socket_fails_a_run_that_may_install_signal_handlers() {
    run(1, async |_| {
        drop(signal(SignalKind::user_defined1()).unwrap());
    });

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let connect = async move |_| TcpStream::connect(address).is_ok();
    let failure = Simulation::new(1).try_run(connect).unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Socket, "{failure}");
    assert!(listener.accept().is_err());
    assert!(Simulation::new(1).with_real_io().run(connect));
}

#[test]
fn thread_that_descends_from_a_run_has_no_sockets_and_no_kubeconfig() {
    fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        thread::spawn(work).join().unwrap()
    }
    let path = run(1, async |_| on_thread(|| std::env::var("KUBECONFIG")));
    assert!(path.unwrap().contains("has no kubeconfig"));

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let connect = async move |_| on_thread(move || on_thread(move || TcpStream::connect(address)));
    let failure = Simulation::new(1).try_run(connect).unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Socket, "{failure}");
    assert!(listener.accept().is_err());
    Simulation::new(1).with_real_io().run(connect).unwrap();
}

#[test]
fn exit_inside_a_run_prints_the_seed_and_is_never_a_success() {
    let main = || run::<()>(7, async |_| std::process::exit(0));
    let (status, host) = execute(1, Main::new(main));
    assert_eq!(status.code(), Some(101));
    assert!(
        host.lines[0].contains("seed 7 called exit(0)"),
        "{:?}",
        host.lines
    );
}

#[test]
fn program_has_its_own_arguments_environment_and_exit_status() {
    let program = Main::new(|| {
        let file = std::fs::read_to_string(std::env::var("FILE").unwrap()).unwrap();
        let arguments = Vec::from_iter(std::env::args());
        println!("{arguments:?} {:?} {file}", std::env::var("A"));
        eprint!("no newline");
        std::process::ExitCode::from(3)
    });
    let program = program.with_args(["--flag"]).with_env("A", "b");
    let program = program.with_file("FILE", "content");
    let (status, host) = execute(1, program);
    assert_eq!(status.code(), Some(3));
    assert_eq!(
        host.lines,
        [r#"["p", "--flag"] Ok("b") content"#, "no newline"]
    );
}

#[test]
fn seed_determines_the_threads_and_entropy_of_a_program() {
    #[tokio::main]
    async fn main() {
        let sleeper = |number| {
            thread::spawn(move || {
                thread::sleep(5 * SECOND);
                println!("thread {number}");
            })
        };
        for thread in Vec::from_iter((0..8).map(sleeper)) {
            thread.join().unwrap();
        }
        let (_sender, silent) = mpsc::channel::<()>();
        assert!(silent.recv_timeout(10 * SECOND).is_err());
        tokio::spawn(tokio::time::sleep(100 * SECOND))
            .await
            .unwrap();
        assert_eq!(unix_seconds(), START + 115);

        for _ in 0..16 {
            print!(
                "{}",
                tokio::select! { () = async {} => 0, () = async {} => 1 }
            );
        }
        println!("{:?}", entropy());
    }
    let history = |seed| {
        let (status, host) = execute(seed, Main::new(main));
        assert!(status.success(), "{:?}", host.lines);
        host.lines
    };
    let first = history(1);
    (0..9).for_each(|_| assert_eq!(history(1), first));
    assert_ne!(history(2)[..8], first[..8]);
}

#[test]
fn connections_of_a_program_lead_only_to_its_host() {
    /// The variable that makes a copy of this test the subprocess, and gives it an address.
    const SUBPROCESS_TARGET: &str = "LUTHIER_TEST_SUBPROCESS_TARGET";

    #[tokio::main]
    async fn main() -> io::Result<()> {
        let mut stream = tokio::net::TcpStream::connect("echo:7").await?;
        stream.set_nodelay(true)?;
        assert_eq!(stream.peer_addr()?.port(), 7);
        stream.write_all(&vec![1; LARGE_BYTES]).await?;
        stream.shutdown().await?;
        assert_eq!(stream.read_to_end(&mut vec![]).await?, LARGE_BYTES);

        let mut blocking = TcpStream::connect("echo:7")?;
        blocking.set_read_timeout(Some(SECOND))?;
        assert!(blocking.read(&mut [0]).is_err());
        assert_eq!(unix_seconds(), START + 1);
        blocking.write_all(&vec![1; LARGE_BYTES])?;
        blocking.shutdown(Shutdown::Write)?;
        assert_eq!(blocking.read_to_end(&mut vec![])?, LARGE_BYTES);

        // The test listens at this address.
        let taken = std::env::var("TAKEN").unwrap();
        let refused = TcpStream::connect(&taken).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let listener = TcpListener::bind(&taken)?;
        assert_eq!(listener.local_addr()?.to_string(), taken);
        thread::spawn(move || listener.accept());
        assert!(UdpSocket::bind("127.0.0.1:0").is_err());

        // A subprocess has no hooks, and takes no virtual time.
        let mut copy = Command::new("/proc/self/exe");
        copy.args(["--exact", &std::env::var("TEST").unwrap(), "--nocapture"]);
        let output = copy.env(SUBPROCESS_TARGET, &taken).output()?;
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(
            report.contains("connect: Err(ConnectionRefused)"),
            "{output:?}"
        );
        assert_eq!(unix_seconds(), START + 1);
        Ok(())
    }

    if let Ok(address) = std::env::var(SUBPROCESS_TARGET) {
        let connected = TcpStream::connect(address).map_err(|error| error.kind());
        return println!("connect: {connected:?}");
    }

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    let program = Main::new(main).with_env("TAKEN", taken);
    let program = program.with_env("TEST", thread::current().name().unwrap());
    let (status, host) = execute(1, program);
    assert!(status.success(), "{:?}", host.lines);
    assert!(listener.accept().is_err());
}

#[test]
fn signal_reaches_the_handler_of_a_program_or_ends_it() {
    #[tokio::main]
    async fn main() {
        assert!(tokio::spawn(async { panic!("planted") }).await.is_err());
        signal(SignalKind::terminate()).unwrap().recv().await;
        assert_eq!(unix_seconds(), START + 3600);
    }
    let (status, host) = execute(1, Main::new(main));
    assert!(status.success(), "{:?}", host.lines);
    assert!(host.panics[0].contains("planted"));

    let (status, _) = execute(1, Main::new(|| thread::sleep(Duration::MAX)));
    assert_eq!(status.signal(), Some(libc::SIGTERM));
}

#[test]
fn panic_of_a_task_on_the_main_thread_is_reported_and_that_of_main_is_an_exit() {
    #[tokio::main(flavor = "current_thread")]
    async fn main() {
        assert!(tokio::spawn(async { panic!("of a task") }).await.is_err());
        panic!("of main");
    }
    let (status, host) = execute(1, Main::new(main));
    assert_eq!(status.code(), Some(101));
    assert_eq!(host.panics.len(), 1, "{:?}", host.panics);
    assert!(host.panics[0].ends_with(":\nof a task"));
}

#[test]
fn clock_moves_for_a_program_that_spins_on_it_and_never_goes_back() {
    let program = Main::new(|| {
        let started = Instant::now();
        while started.elapsed() < SECOND / 5 {
            std::hint::spin_loop();
        }
        // The answer arrives at the instant at which the program started.
        let mut stream = TcpStream::connect("echo:7").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_end(&mut vec![]).unwrap();
        assert_eq!(started.elapsed().as_millis(), 200);
        thread::sleep(SECOND);
        assert_eq!(unix_seconds(), START + 1);
    });
    let (status, host) = execute(1, program);
    assert!(status.success(), "{:?}", host.lines);
}
