//! Changes to a kubeconfig that other clusters and programs share. The `luthier` binary uses them.

mod document;
mod lock;
#[cfg(test)]
mod tests;
mod text;

pub use document::Document;
pub use lock::Lock;

use super::private_file::{write_private, write_with_mode};
use crate::rootless::is_active;
use luthier_env::{Env, Right, Rights, decode_text};
use nix::unistd::gethostname;
use serde_json::{Value, json};
use std::{
    fs::{self, DirBuilder, File},
    io,
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, lchown},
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
    merge_from(env, path, text, None).await
}

/// As [`merge`], for the server of `data_dir`. Its entry records this host and that directory, and
/// updates an entry that records the same: a cluster that is made again keeps its contexts.
pub(crate) async fn merge_from(
    env: &Env,
    path: &Path,
    text: &str,
    data_dir: Option<&Path>,
) -> io::Result<Option<Document>> {
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return write_private(path, text.as_bytes()).map(|()| None);
    }

    let own = Document::parse(text)?;
    // Only the directories, because a script may wait for the file to appear.
    if let Some(directory) = std::path::absolute(path)?.parent() {
        create_if_missing(directory, true)?;
    }
    let _lock = Lock::acquire(env, path).await?;
    let before = match read(path) {
        Err(_) if fs::read(path).is_ok_and(|bytes| has_no_entries(&bytes)) => Document::parse("")?,
        found => found?,
    };
    let is_empty = before.source().is_empty();
    let is_replaced =
        is_empty || (before.has_only_names_of(&own) && is_superseded(env, &before, &own).await);
    let mut merged = if is_replaced {
        own.clone()
    } else {
        before.clone()
    };
    let origin = data_dir.map(origin_of).transpose()?;
    let earlier_name = origin
        .as_ref()
        .and_then(|origin| merged.take_over(origin, &own));

    let name = own.current_context().unwrap_or_default();
    let mut named = earlier_name.map_or_else(|| own.clone(), |name| own.renamed(&name));
    let mut number = 1;
    while merged.conflict_with(&named).is_some() {
        number += 1;
        named = own.renamed(&format!("{name}-{number}"));
    }
    merged.insert(&named);
    if let Some(origin) = &origin {
        merged.set_origin(origin);
    }
    save_private(path, &merged)?;
    Ok((!is_replaced).then_some(before))
}

fn origin_of(data_dir: &Path) -> io::Result<Value> {
    Ok(json!({
        "host": gethostname()?.to_string_lossy(),
        "data-dir": std::path::absolute(data_dir)?.to_string_lossy(),
    }))
}

/// Returns the last line of the kubeconfig of a test cluster at `url`. Once that has ended,
/// [`merge`] replaces a file that has no other cluster.
pub fn disposable_mark(url: &str) -> String {
    format!("# The test cluster at {url} ends with its process.\n")
}

/// Creates an empty kubeconfig, with its directories, unless it exists. `path` is absolute.
///
/// # Errors
/// Returns any file system error.
pub fn create(path: &Path) -> io::Result<()> {
    create_if_missing(path, false)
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

/// Returns whether `old` leads to a test cluster that has ended. Any other cluster may only be
/// stopped, or behind a tunnel that is closed.
async fn is_superseded(env: &Env, old: &Document, new: &Document) -> bool {
    if !old
        .server()
        .is_some_and(|url| old.source().ends_with(&disposable_mark(url)))
    {
        return false;
    }
    if old.server() == new.server() {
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

/// Creates an empty file or a directory, with its parents. Under `sudo -E` they must belong to the
/// user in whose home they are.
fn create_if_missing(path: &Path, is_directory: bool) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.exists()) else {
        return Ok(());
    };
    create_if_missing(parent, true)?;

    let created = if is_directory {
        DirBuilder::new().mode(0o700).create(path)
    } else {
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map(drop)
    };
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Ok(()) if Rights::probe().require(Right::Owners).is_ok() && !is_active() => {
            let owner = fs::metadata(parent)?;
            lchown(path, Some(owner.uid()), Some(owner.gid()))
        }
        other => other,
    }
}
