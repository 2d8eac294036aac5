//! Temporary directories for one process runtime, which is purged on drop.
#![allow(dead_code, reason = "not every test uses all of it")]

use luthier_env::Env;
use luthier_runtime::{ProcessOptions, ProcessRuntime, Shim};
use std::path::PathBuf;
use tempfile::TempDir;

pub(crate) struct TestNode {
    pub(crate) env: Env,
    dir: TempDir,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        Self {
            env: Env::real(),
            // `TMPDIR` may be too long for the paths of sockets.
            dir: TempDir::new_in("/tmp").unwrap(),
        }
    }

    pub(crate) fn options(&self) -> ProcessOptions {
        let name = self.dir.path().file_name().unwrap().to_string_lossy();
        let run_dir: PathBuf = self.dir.path().join(name.trim_start_matches('.'));
        // Tests that switch users pass a copy of the shim that the new user can execute
        let shim = std::env::var_os("TEST_SHIM");
        let shim = shim.unwrap_or_else(|| env!("CARGO_BIN_EXE_luthier-shim").into());
        ProcessOptions::new(run_dir).with_shim(Shim::Path(shim.into()))
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    pub(crate) async fn open(&self) -> ProcessRuntime {
        let opened = ProcessRuntime::open(self.env.clone(), self.options());
        opened.await.unwrap()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let (env, options) = (self.env.clone(), self.options());
        let purge = async move { ProcessRuntime::purge(&env, &options).await.unwrap() };
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(purge));
    }
}
