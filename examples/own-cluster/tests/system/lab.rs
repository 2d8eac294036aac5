//! Hosts without a way out, on which scripts run the program as `own`.

use luthier_lab::{Cluster, output, require};
use std::{os::unix::fs::symlink, path::Path, process::Command};
use tempfile::TempDir;

/// Defines `eventually COMMAND..`, and `pod NAME RACK SCRIPT`.
const FUNCTIONS: &str = r#"
eventually() {
    for _ in $(seq 1200); do "$@" && return; sleep 0.1; done
    echo "never true: $*" >&2
    return 1
}
pod() {
    eventually kubectl get serviceaccount default >/dev/null
    kubectl create -f - >/dev/null <<END
apiVersion: v1
kind: Pod
metadata: { name: $1, annotations: { rack: $2 } }
spec:
  restartPolicy: Never
  containers: [{ name: main, image: "host:/bin/sh", command: [/bin/sh, -c, '$3'] }]
END
}
"#;

pub(crate) struct Lab {
    pub(crate) cluster: Cluster,
    pub(crate) dir: TempDir,
}

impl Lab {
    pub(crate) fn new(program: &str, hosts: usize) -> Self {
        require::root();
        require::programs(&["docker-registry", "ip", "nft"]);

        // `TMPDIR` may be too long for the path of a socket.
        let dir = TempDir::with_prefix_in("luthier-", "/tmp").unwrap();
        symlink(program, dir.path().join("own")).unwrap();
        symlink(require::program("kubectl"), dir.path().join("kubectl")).unwrap();
        let cluster = Cluster::new(Path::new(program), dir.path(), hosts).unwrap();
        Self { cluster, dir }
    }

    /// Returns a command that runs `script` on the first host.
    pub(crate) fn script(&self, script: &str) -> Command {
        let dir = self.dir.path();
        let mut command = self.cluster.network.command(0);
        command
            .args(["bash", "-euo", "pipefail", "-c"])
            .arg(format!("{FUNCTIONS}\ncd \"$HOME\"\n{script}"))
            .env("HOME", dir)
            .env_remove("XDG_DATA_HOME")
            .env(
                "PATH",
                format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", dir.display()),
            )
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            .env("LUTHIER_STANDARD_PATHS", "false")
            .env("KUBECONFIG", self.cluster.kubeconfig());
        command
    }

    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        output(&mut self.script(script)).unwrap()
    }
}
