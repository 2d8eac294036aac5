//! The check of the running node's paths to its peers in the WireGuard mesh.

use super::{
    Findings, Problem, Skipped,
    start::{Start, skip_if},
};
use crate::mesh::describe;
use luthier_assembly::Worker;
use luthier_env::error_chain;
use luthier_net_wireguard::{MeshStatus, PeerPath};
use std::time::Duration;

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the findings, and a line for each peer.
pub(super) async fn check(start: &Start<'_>) -> (Findings, Vec<String>) {
    let status = match read(start).await {
        Ok(status) => status,
        Err(error) => return (error.into_findings(), Vec::new()),
    };

    let mut problems = Vec::new();
    let mut lines = Vec::new();
    for peer in &status.peers {
        let line = format!("{}: {}", peer.node, describe(peer, start.env.wall()));
        if peer.path == PeerPath::None {
            let remedy = format!(
                "start that node, or let UDP port {} in at one of the two, or at a node that both \
                 reach. Behind a forwarded address, give that node --node-external-ip",
                status.port
            );
            problems.push(Problem::new(format!("the path to {line}"), remedy));
        }
        lines.push(line);
    }
    (Ok(problems), lines)
}

/// The reason why there is no status.
enum ReadError {
    Skipped(Skipped),
    Failed(luthier_assembly::Error),
    TimedOut,
}

impl From<Skipped> for ReadError {
    fn from(skipped: Skipped) -> Self {
        Self::Skipped(skipped)
    }
}

impl ReadError {
    fn into_findings(self) -> Findings {
        let cause = match self {
            Self::Skipped(skipped) => return Err(skipped),
            Self::Failed(error) => error_chain(&error),
            Self::TimedOut => format!("the node did not respond within {STATUS_TIMEOUT:?}"),
        };
        let remedy = "see its log, as with `journalctl -u luthier`";
        Ok(vec![Problem::new(cause, remedy)])
    }
}

async fn read(start: &Start<'_>) -> Result<MeshStatus, ReadError> {
    skip_if(!start.is_running, "nothing is running")?;
    start.needs_pod_network()?;
    let is_foreign = std::fs::read_dir(start.data_dir).is_err();
    skip_if(is_foreign, "the data directory belongs to another user")?;

    let status = Worker::mesh_status(start.data_dir);
    match start.env.timeout(STATUS_TIMEOUT, status).await {
        Ok(Ok(Some(status))) => Ok(status),
        Ok(Ok(None)) => Err(Skipped("the node does not use wireguard-native").into()),
        Ok(Err(error)) => Err(ReadError::Failed(error)),
        Err(_) => Err(ReadError::TimedOut),
    }
}
