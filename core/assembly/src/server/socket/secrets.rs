//! The socket for the key that encrypts Secrets. Each connection carries one command and its
//! result, both as JSON.

use super::{DIRECTORY, listen, socket};
use crate::{DataDir, Error, ErrorKind, server::socket::EncryptionStatus};
use luthier_env::{Env, error_chain};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{fs::File, io, path::Path, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

const SOCKET: &str = "secrets.sock";
const MAX_COMMAND_BYTES: u64 = 1024;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) enum SecretsCommand {
    Status,
    Rotate,
}

pub(crate) struct SecretsRequests(UnixListener);

pub(crate) struct SecretsRequest {
    pub(crate) command: SecretsCommand,
    stream: UnixStream,
}

impl SecretsCommand {
    /// Runs the command on the server in the data directory `dir`.
    pub(crate) async fn send(self, dir: &Path) -> Result<EncryptionStatus, Error> {
        let exchange = async {
            let directory = File::open(dir.join(DIRECTORY))?;
            let mut stream = UnixStream::connect(socket(&directory, SOCKET)).await?;
            stream.write_all(json!(self).to_string().as_bytes()).await?;
            stream.shutdown().await?;
            let mut response = vec![];
            stream.read_to_end(&mut response).await?;
            let response = serde_json::from_slice::<Result<_, String>>(&response);
            response.map_err(|_| io::Error::other("it stopped during the request"))
        };
        let response = exchange.await.map_err(|e| {
            let text = format!("no running server responds in {}: {e}", dir.display());
            Error::message(ErrorKind::DataDir, text)
        })?;
        response.map_err(|text| Error::message(ErrorKind::Store, text))
    }
}

impl SecretsRequests {
    pub(crate) fn listen(data: &DataDir) -> Result<Self, Error> {
        listen(data, SOCKET).map(Self)
    }

    /// Returns the next valid request.
    pub(crate) async fn next(&self, env: &Env) -> SecretsRequest {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                env.sleep(ACCEPT_RETRY_DELAY).await; // out of file descriptors
                continue;
            };
            let (mut limited, mut json) = (stream.take(MAX_COMMAND_BYTES), vec![]);
            let _ = env
                .timeout(COMMAND_TIMEOUT, limited.read_to_end(&mut json))
                .await;
            if let Ok(command) = serde_json::from_slice(&json) {
                return SecretsRequest {
                    command,
                    stream: limited.into_inner(),
                };
            }
        }
    }
}

impl SecretsRequest {
    pub(crate) async fn respond(mut self, outcome: Result<EncryptionStatus, Error>) {
        let response = json!(outcome.map_err(|e| error_chain(&e))).to_string();
        let _ = self.stream.write_all(response.as_bytes()).await;
    }
}
