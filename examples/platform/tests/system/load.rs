//! A steady stream of HTTP requests, each on a new connection and without a retry.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        mpsc::{self, TryRecvError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

const PAUSE: Duration = Duration::from_millis(4);
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Load {
    report: Arc<Mutex<Report>>,
    /// The thread ends when this is dropped.
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// The number of responses with each body.
    pub(crate) answers: BTreeMap<String, usize>,
    pub(crate) failures: Vec<String>,
    stage: &'static str,
}

impl Load {
    pub(crate) fn start(ports: Vec<SocketAddr>) -> Self {
        let report = Arc::<Mutex<Report>>::default();
        let (stop, stopped) = mpsc::channel();

        let shared = report.clone();
        let is_wanted = move || stopped.try_recv() == Err(TryRecvError::Empty);
        let thread = thread::spawn(move || {
            for port in ports.iter().cycle().take_while(|_| is_wanted()) {
                let response = get(*port);
                shared.lock().unwrap().record(*port, response);
                thread::sleep(PAUSE);
            }
        });
        Self {
            report,
            stop,
            thread,
        }
    }

    /// Names the stage to which further failures belong.
    pub(crate) fn during(&self, stage: &'static str) {
        self.report.lock().unwrap().stage = stage;
    }

    pub(crate) fn finish_after(self, requests: usize) -> Report {
        // This needs no deadline, since each request has one.
        let is_done = || {
            let report = self.report.lock().unwrap();
            report.answers.values().sum::<usize>() >= requests || !report.failures.is_empty()
        };
        while !is_done() {
            thread::sleep(PAUSE);
        }

        drop(self.stop);
        self.thread.join().unwrap();
        self.report.lock().unwrap().clone()
    }
}

impl Report {
    fn record(&mut self, port: SocketAddr, response: io::Result<String>) {
        match response {
            Ok(body) => *self.answers.entry(body).or_default() += 1,
            Err(error) => self
                .failures
                .push(format!("{}: {port}: {error}", self.stage)),
        }
    }
}

/// Returns the body of a successful response.
pub(crate) fn get(port: SocketAddr) -> io::Result<String> {
    let mut connection = TcpStream::connect_timeout(&port, TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

    let response = io::read_to_string(connection)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.contains(" 200 OK") && body.ends_with('\n') => {
            Ok(body.trim().to_owned())
        }
        _ => Err(io::Error::other(format!("the response is {response:?}"))),
    }
}
