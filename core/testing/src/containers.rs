//! A node with real containers.
//!
//! The masters stay in the test's process, so waits and faults are those of any test cluster. The
//! node needs namespaces, which a process with threads cannot enter. So it is a tree of copies of
//! the test's program, which branch off before `main`:
//!
//! | process | job | ends |
//! |---|---|---|
//! | [`keeper`] | owns the user namespace and the node's directory; removes everything | when the test closes its socket, by a drop or by its death |
//! | [`agent`] | runs a `Worker`, as the first process of a PID namespace | when the node is killed. The kernel then kills every pod |

mod agent;
mod cache;
mod entry;
mod gateway;
mod keeper;
mod libraries;
pub(super) mod node;
mod node_images;
mod options;
mod program_image;
mod protocol;
mod reach;
mod tree;

pub use entry::{run_before_main, run_node_if_asked};
pub use options::ContainerOptions;
pub use program_image::ProgramImage;

use crate::{Result, TestCluster, report::failure};
use luthier_macros::compiled_once;
use node::RealNode;
use node_images::Source;
use std::{io, path::Path, sync::Arc};

impl TestCluster {
    /// Gives the node an image that is made of this machine's programs, in place of any other of
    /// that name. Pods use it whatever their `imagePullPolicy`, and other clusters do not see it.
    ///
    /// The files are copied to the cache once for each build: a file with the same inode, size and
    /// modification time is not read again.
    ///
    /// # Errors
    /// Fails if a file or library is missing, the name is invalid, the node is off, or the cluster
    /// is not [`with_containers`](crate::Builder::with_containers).
    #[compiled_once]
    pub async fn load_image(&self, image: &ProgramImage) -> Result {
        let node = self.real_node("load_image")?;
        let failed = |error| failure(format!("cannot load the image {}: {error}", image.name));

        let described = image.clone();
        let resolved = self.env().blocking(move || described.resolve()).await?;
        let (tree, execution) = resolved.map_err(failed)?;
        let source = Source::Programs {
            name: image.name.clone(),
            tree,
            execution,
        };
        node.load(source).await.map(drop).map_err(failed)
    }

    /// Gives the node the images of an archive, like [`load_image`](Self::load_image), and returns
    /// their full names. It is the output of `docker save`, or an OCI layout in a tar, and is
    /// unpacked again only when it has changed.
    ///
    /// # Errors
    /// Fails if the archive is missing, damaged or has no named image for this machine, and as
    /// `load_image` does.
    #[compiled_once]
    pub async fn load_archive(&self, path: impl AsRef<Path>) -> Result<Vec<String>> {
        let node = self.real_node("load_archive")?;
        let path = std::path::absolute(path)?;
        let loaded = node.load(Source::Archive(path.clone())).await;
        loaded.map_err(|error| failure(format!("cannot load {}: {error}", path.display())))
    }

    fn real_node(&self, method: &str) -> Result<&Arc<RealNode>> {
        self.shared().plan.real_node.as_ref().ok_or_else(|| {
            failure(format!(
                "{method} needs real containers: start the cluster with_containers()"
            ))
        })
    }
}

/// Adds the path that an error concerns.
fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
