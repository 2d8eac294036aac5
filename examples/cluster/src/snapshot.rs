//! `luthier snapshot`: saves, verifies and restores snapshots of the store.

use crate::{Outcome, args};
use luthier::{admin::Snapshot, env::Env, store::StoreStatus};

pub(crate) async fn run(command: args::Snapshot) -> Outcome {
    match command {
        args::Snapshot::Save { file, data } => {
            Snapshot::save(&Env::real(), &data.data_dir, &file).await?;
            println!("saved the snapshot to {}", file.display());
            let keys = data.data_dir.join("pki");
            if keys.exists() {
                let keys = keys.display();
                println!("Keep a copy of {keys} too: Secrets cannot be read without it.");
            }
        }
        args::Snapshot::Restore(args) => {
            let mut snapshot = Snapshot::read(&args.file)?;
            snapshot.bump_revision(args.bump_revision)?;
            let restored = snapshot.restore(&Env::real(), &args.data.data_dir).await?;
            let (dir, summary) = (args.data.data_dir.display(), summary(&restored.status));
            println!("{dir} is the only member of a new cluster: {summary}");
            if let Some(keys) = restored.missing_keys {
                println!(
                    "Before starting a server, copy the old cluster's keys to {}: it cannot start \
                     without them.",
                    keys.display()
                );
            }
        }
        args::Snapshot::Status { file } => {
            let status = Snapshot::read(&file)?.status();
            println!("{} is intact: {}", file.display(), summary(&status));
        }
    }
    Ok(())
}

fn summary(status: &StoreStatus) -> String {
    let alarm = match status.no_space {
        true => ", alarm NOSPACE",
        false => "",
    };
    format!(
        "revision {}, compacted to {}, {} keys, {} bytes{alarm}",
        status.revision, status.compacted, status.keys, status.bytes
    )
}
