//! The flags for the files that a server writes: scheduled snapshots and kubeconfigs.

use clap::Args;
use luthier_assembly::{Builder, server::SnapshotSchedule};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct ServerFiles {
    /// Permissions of the administrator's kubeconfig files, in octal [default: 600]
    #[arg(long, value_name = "MODE", value_parser = mode)]
    write_kubeconfig_mode: Option<u32>,
    /// Schedule of the store's snapshots, in UTC
    #[arg(long, value_name = "CRON", default_value = "0 */12 * * *")]
    etcd_snapshot_schedule_cron: String,
    /// Number of scheduled snapshots to keep; 0 keeps all
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    etcd_snapshot_retention: usize,
    /// Directory for scheduled snapshots [default: snapshots in the data directory]
    #[arg(long, value_name = "DIR")]
    etcd_snapshot_dir: Option<PathBuf>,
    /// Take no scheduled snapshots
    #[arg(long, conflicts_with_all = [
        "etcd_snapshot_schedule_cron", "etcd_snapshot_retention", "etcd_snapshot_dir",
    ])]
    etcd_disable_snapshots: bool,
}

impl ServerFiles {
    pub(crate) fn configure(&self, mut builder: Builder) -> Builder {
        if let Some(mode) = self.write_kubeconfig_mode {
            builder = builder.with_kubeconfig_mode(mode);
        }
        if self.etcd_disable_snapshots {
            return builder;
        }
        let schedule = SnapshotSchedule::default()
            .with_cron(&self.etcd_snapshot_schedule_cron)
            .with_retention(self.etcd_snapshot_retention);
        builder.with_snapshots(
            self.etcd_snapshot_dir
                .iter()
                .fold(schedule, SnapshotSchedule::with_dir),
        )
    }
}

fn mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok();
    mode.filter(|mode| (0o400..=0o777).contains(mode))
        .ok_or("expected octal permissions that let the owner read, such as 640")
}
