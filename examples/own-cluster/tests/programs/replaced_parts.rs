//! A program for the tests, with a store, a runtime, a network plugin and an admission rule.

use luthier::cluster::k8s_openapi::api::core::v1::ConfigMap;
use luthier::cluster::{Cli, async_trait, kube::ResourceExt};
use luthier::net::{self, MemoryIpam, NetworkPlugin, NetworkWrapper};
use luthier::runtime::{ProcessOptions, ProcessRuntime};
use luthier::store::MemoryStore;
use std::{fs, path::PathBuf, process::ExitCode, sync::Arc};

fn main() -> ExitCode {
    Cli::new()
        .with_store(async |env, _| Ok(MemoryStore::new(&env)))
        .with_runtime(async |env, data_dir| {
            let options = ProcessOptions::new(data_dir.join("own")).with_pod_network(true);
            Ok(ProcessRuntime::open(env, options).await?)
        })
        .with_network(async |_, data_dir| {
            let addresses = MemoryIpam::new(["10.99.0.0/24".parse()?]);
            let inner = net::Simulated::new(Arc::new(addresses));
            let mark = data_dir.join("own-network");
            fs::write(&mark, "open")?;
            Ok(net::Wrapped(Marked { inner, mark }))
        })
        .with_control_plane(|builder| {
            builder.admit::<ConfigMap>(|request| match request.object.name_any().as_str() {
                "reserved" => Err("this name is reserved".into()),
                _ => Ok(()),
            })
        })
        .run()
}

/// A network whose state a test can read in a file.
#[derive(Debug)]
struct Marked {
    inner: net::Simulated,
    mark: PathBuf,
}

#[async_trait]
impl NetworkWrapper for Marked {
    fn inner(&self) -> &dyn NetworkPlugin {
        &self.inner
    }

    async fn teardown(&self) -> net::Result<()> {
        fs::write(&self.mark, "removed").expect("the data directory should be writable");
        Ok(())
    }
}
