//! The server to which the containers' processes, hooks and probes connect.
//!
//! A process announces itself, reports each SIGTERM, and exits with the code that it is sent. The
//! end of its connection shows its end, also after SIGKILL.

use luthier_lab::Outcome;
use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr, Shutdown, SocketAddrV4, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
};

/// An address on the switch of a lab network with two hosts.
pub(super) const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, 3), 7000);
/// The path of [`SCRIPT`] in the images.
pub(super) const PROGRAM: &str = "/bin/process";
/// A signal interrupts `read`. Any other failure means that the test is over.
pub(super) const SCRIPT: &str = r#"#!/bin/sh
trap 'signalled=1; echo term' TERM
echo "process $*"
until read -r code; do
    [ "$signalled" ] || exit 99
    signalled=
done
exit "$code"
"#;

/// A run of a container, or one of its hooks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Process {
    pub(super) container: String,
    /// `run`, `postStart` or `preStop`.
    pub(super) kind: String,
    pub(super) has_signal: bool,
    /// The exit code that it was sent.
    pub(super) code: Option<i32>,
    pub(super) has_ended: bool,
    /// The result of each probe of a run. A probe without one waits, except for liveness.
    pub(super) probes: BTreeMap<String, bool>,
    pub(super) stream: Option<Connection>,
}

#[derive(Clone, Debug)]
pub(super) struct Connection(Arc<TcpStream>);

impl PartialEq for Connection {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Process {
    pub(super) fn is_run(&self) -> bool {
        self.kind == "run"
    }
}

/// The processes of one node by pod, in the order of their starts.
#[derive(Default)]
pub(super) struct Processes {
    pods: Mutex<BTreeMap<String, Vec<Process>>>,
    changed: Condvar,
}

impl Processes {
    pub(super) fn add_pod(&self, pod: &str) {
        self.lock().insert(pod.to_owned(), Vec::new());
    }

    /// Ends the pod's processes and probes, and any that start later.
    pub(super) fn remove_pod(&self, pod: &str) {
        let processes = self.lock().remove(pod).unwrap_or_default();
        for stream in processes.iter().filter_map(|p| p.stream.as_ref()) {
            // The process may just have ended.
            let _ = stream.0.shutdown(Shutdown::Both);
        }
        self.changed.notify_all();
    }

    pub(super) fn of(&self, pod: &str) -> Vec<Process> {
        self.lock().get(pod).cloned().unwrap_or_default()
    }

    pub(super) fn exit(&self, pod: &str, container: &str, kind: &str, code: i32) -> Outcome {
        let mut pods = self.lock();
        let process = live(&mut pods, pod, container, kind).ok_or("the process has ended")?;
        process.code = Some(code);
        let stream = process.stream.as_ref().ok_or("the process has ended")?;
        Ok((&*stream.0).write_all(format!("{code}\n").as_bytes())?)
    }

    pub(super) fn set_probe(&self, pod: &str, container: &str, probe: &str, ok: bool) -> Outcome {
        let mut pods = self.lock();
        let run = live(&mut pods, pod, container, "run").ok_or("the container has ended")?;
        run.probes.insert(probe.to_owned(), ok);
        self.changed.notify_all();
        Ok(())
    }

    fn handle(&self, stream: TcpStream) -> io::Result<()> {
        let stream = Arc::new(stream);
        let mut lines = BufReader::new(&*stream).lines().map_while(Result::ok);
        let first = lines.next().unwrap_or_default();
        match Vec::from_iter(first.split([' ', '/']))[..] {
            ["process", pod, container, kind] => {
                let process = Process {
                    container: container.to_owned(),
                    kind: kind.to_owned(),
                    stream: Some(Connection(stream.clone())),
                    ..Process::default()
                };
                self.follow(pod, process, lines);
                Ok(())
            }
            ["GET", "", pod, container, probe, ..] => {
                // Closing a socket with unread data would reset the connection.
                lines.find(String::is_empty);
                let is_ok = self.await_result(pod, container, probe);
                let status = if is_ok { "200 OK" } else { "500 Failed" };
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                (&*stream).write_all(response.as_bytes())
            }
            _ => Ok(()),
        }
    }

    fn follow(&self, pod: &str, process: Process, signals: impl Iterator<Item = String>) {
        let Some(index) = self.lock().get_mut(pod).map(|all| {
            all.push(process);
            all.len() - 1
        }) else {
            return;
        };

        for _ in signals {
            if let Some(all) = self.lock().get_mut(pod) {
                all[index].has_signal = true;
            }
        }
        if let Some(all) = self.lock().get_mut(pod) {
            all[index].has_ended = true;
            all[index].stream = None;
        }
    }

    /// Returns the result of a probe. The end of a run gives none: a kubelet that has not yet seen
    /// the exit would act on it.
    fn await_result(&self, pod: &str, container: &str, probe: &str) -> bool {
        let mut pods = self.lock();
        while pods.contains_key(pod) {
            let run = live(&mut pods, pod, container, "run");
            match run.and_then(|run| run.probes.get(probe).copied()) {
                Some(is_ok) => return is_ok,
                None if probe == "livenessProbe" => return true,
                None => {}
            }
            pods = self
                .changed
                .wait(pods)
                .unwrap_or_else(PoisonError::into_inner);
        }
        false
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Process>>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Listens on [`ADDRESS`], and passes each connection to the node that it comes from.
pub(super) fn serve(nodes: BTreeMap<IpAddr, Arc<Processes>>) -> Outcome {
    let listener = TcpListener::bind(ADDRESS).map_err(|e| format!("{ADDRESS}: {e}"))?;
    thread::Builder::new().spawn(move || {
        loop {
            let accepted = listener.accept().and_then(|(stream, peer)| {
                let node = nodes.get(&peer.ip()).cloned();
                let node = node.ok_or_else(|| io::Error::other(format!("{peer} is no node")))?;
                thread::Builder::new().spawn(move || node.handle(stream))
            });
            if let Err(why) = accepted {
                return eprintln!("{ADDRESS}: {why}");
            }
        }
    })?;
    Ok(())
}

fn live<'a>(
    pods: &'a mut BTreeMap<String, Vec<Process>>,
    pod: &str,
    container: &str,
    kind: &str,
) -> Option<&'a mut Process> {
    let mut all = pods.get_mut(pod)?.iter_mut();
    all.rfind(|p| p.container == container && p.kind == kind && !p.has_ended)
}
