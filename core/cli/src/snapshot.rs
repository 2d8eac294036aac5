//! `luthier snapshot`: saves, lists, verifies and restores snapshots of the store.

use crate::{
    Context, Outcome, args,
    output::{outln, remark, size, timestamp},
    postgres,
};
use luthier_assembly::admin::Snapshot;
use luthier_env::Env;
use luthier_store::StoreStatus;
use std::path::Path;

pub(crate) async fn run(command: args::Snapshot) -> Outcome {
    match command {
        args::Snapshot::Save {
            file,
            data,
            datastore_endpoint,
        } => {
            let env = Env::real();
            match datastore_endpoint
                .as_deref()
                .map(postgres::options)
                .transpose()?
            {
                Some(database) => Snapshot::save_from_postgres(&env, database, &file).await?,
                None => Snapshot::save(&env, &data.data_dir, &file).await?,
            }
            outln!("saved the snapshot to {}", file.display())?;
            let keys = data.data_dir.join("pki");
            if keys.exists() {
                let keys = keys.display();
                outln!("Keep a copy of {keys} too: Secrets cannot be read without it.")?;
                outln!(
                    "`luthier backup save` saves them with the local volumes, and a store on Raft."
                )?;
            }
        }
        args::Snapshot::List { dir: Some(dir), .. } => {
            dir.read_dir().context(dir.display())?;
            list(&dir)?;
        }
        args::Snapshot::List { data, .. } => {
            let dir = Snapshot::directory_of(&data.data_dir)?;
            if !data.data_dir.join("id").exists() {
                let path = data.data_dir.display();
                return Err(format!(
                    "{path} is not a Luthier data directory: set --data-dir or --dir"
                )
                .into());
            }
            list(&dir)?;
        }
        args::Snapshot::Restore(args) => {
            let mut snapshot = Snapshot::read(&args.file)?;
            if let Some(count) = args.bump_revision {
                snapshot.bump_revision(count)?;
            }
            let mut role = "is the only member of a new cluster".to_owned();
            if let Some(url) = &args.datastore_endpoint {
                let database = postgres::options(url)?;
                role = format!("is the first server of the cluster in {database}");
                snapshot = snapshot.with_postgres(database);
            }
            let restored = snapshot.restore(&Env::real(), &args.data.data_dir).await?;
            let (dir, summary) = (args.data.data_dir.display(), summary(&restored.status));
            outln!("{dir} {role}: {summary}")?;
            if let Some(keys) = restored.missing_keys {
                outln!(
                    "Before starting a server, copy the old cluster's keys to {}: it cannot start \
                     without them.",
                    keys.display()
                )?;
            }
        }
        args::Snapshot::Status { file } => {
            let status = Snapshot::read(&file)?.status();
            outln!("{} is intact: {}", file.display(), summary(&status))?;
        }
    }
    Ok(())
}

fn list(directory: &Path) -> Outcome {
    let all = Snapshot::list(directory)?;
    if all.is_empty() {
        remark(&format!(
            "{} has no scheduled snapshots yet: `luthier snapshot save FILE` writes one to FILE",
            directory.display()
        ));
        return Ok(());
    }

    outln!("{:20}  {:>9}  FILE", "SAVED", "SIZE")?;
    for file in all {
        let saved = timestamp(file.saved_at);
        outln!(
            "{saved:20}  {:>9}  {}",
            size(file.bytes),
            file.path.display()
        )?;
    }
    Ok(())
}

fn summary(status: &StoreStatus) -> String {
    let alarm = if status.no_space {
        ", alarm NOSPACE"
    } else {
        ""
    };
    format!(
        "revision {}, compacted to {}, {} keys, {} bytes{alarm}",
        status.revision, status.compacted, status.keys, status.bytes
    )
}
