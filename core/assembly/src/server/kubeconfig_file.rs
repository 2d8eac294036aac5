//! Changes to a kubeconfig that other clusters and programs share. The `luthier` binary uses them.

mod document;
mod lock;
#[cfg(test)]
mod tests;
mod text;

pub use document::Document;
pub use lock::Lock;

use super::private_file::{write_private, write_with_mode};
use luthier_env::{Env, decode_text};
use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::Path,
    time::Duration,
};
use tokio::net::TcpStream;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads a kubeconfig. One that does not exist is empty.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if the file is not a kubeconfig.
pub fn read(path: &Path) -> io::Result<Document> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Document::parse(""),
        bytes => Document::parse(&decode_text(&bytes?)?),
    }
}

/// Writes a kubeconfig that has gained a key, and so gets mode 0600. The caller holds its [`Lock`].
///
/// # Errors
/// Returns any file system error.
pub fn save_private(path: &Path, document: &Document) -> io::Result<()> {
    write_through_link(path, &document.render()?)
}

/// Writes an existing kubeconfig if it has changed, and keeps its mode. The caller holds its
/// [`Lock`].
///
/// # Errors
/// Returns any file system error.
pub fn save(path: &Path, document: &Document) -> io::Result<()> {
    if !document.is_changed() {
        return Ok(());
    }
    let mode = fs::metadata(path)?.mode() & 0o777;
    write_with_mode(path, document.render()?.as_bytes(), mode)
}

/// Adds the cluster of the kubeconfig `text` to a file, as its current context. If another cluster
/// has its name there, it gets a number.
///
/// Returns the file's earlier content, unless nothing of it was kept.
///
/// # Errors
/// Fails without a change if the file is a damaged kubeconfig, or stays locked.
pub async fn merge(env: &Env, path: &Path, text: &str) -> io::Result<Option<Document>> {
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return write_private(path, text.as_bytes()).map(|()| None);
    }

    let own = Document::parse(text)?;
    let _lock = Lock::acquire(env, path).await?;
    let before = match read(path) {
        Err(_) if fs::read(path).is_ok_and(|bytes| has_no_entries(&bytes)) => Document::parse("")?,
        found => found?,
    };
    if before.has_only_names_of(&own) && is_superseded(env, &before, &own).await {
        return write_through_link(path, text).map(|()| None);
    }

    let name = own.current_context().unwrap_or_default();
    let mut named = own.clone();
    let mut number = 1;
    while before.conflict_with(&named).is_some() {
        number += 1;
        named = own.renamed(&format!("{name}-{number}"));
    }
    let mut merged = before.clone();
    merged.insert(&named);
    save_private(path, &merged).map(|()| Some(before))
}

/// Returns the new text of a data directory's kubeconfig: `text`, with the entries that were added
/// to the file. A damaged file must not keep its server from starting, and is replaced.
pub(crate) fn with_added_entries(path: &Path, text: &str) -> io::Result<String> {
    let own = Document::parse(text)?;
    match path.is_file().then(|| read(path)) {
        Some(Ok(mut found)) if !found.has_only_names_of(&own) => {
            found.remove_names_of(&own);
            found.insert(&own);
            found.render()
        }
        _ => Ok(text.to_owned()),
    }
}

/// Returns whether a file that is not a kubeconfig is no damaged one either.
fn has_no_entries(bytes: &[u8]) -> bool {
    let words = ["cluster", "context", "user"];
    decode_text(bytes).is_ok_and(|text| !words.iter().any(|word| text.contains(word)))
}

/// Returns whether `old` is the output of an earlier run, whose server has gone.
async fn is_superseded(env: &Env, old: &Document, new: &Document) -> bool {
    if old.conflict_with(new).is_none() || old.server() == new.server() {
        return true;
    }
    let is_local = |address: &SocketAddr| address.ip().is_loopback();
    let Some(address) = old.address().filter(is_local) else {
        return false;
    };

    let probe = env
        .timeout(PROBE_TIMEOUT, TcpStream::connect(address))
        .await;
    matches!(probe, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

fn write_through_link(path: &Path, text: &str) -> io::Result<()> {
    // A link without a target would be replaced.
    if path.is_symlink() && !path.exists() {
        File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
    }
    write_private(path, text.as_bytes())
}
