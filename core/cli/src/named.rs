//! `luthier cluster`: clusters that have a name, run in the background, and have a context in the
//! user's kubeconfig.
//!
//! The record is written first and removed last, so `start` and `delete` can finish whatever an
//! interrupted command has left.

mod contexts;
mod flags;
mod process;
pub(crate) mod starting;
pub(crate) mod upkeep;

use crate::{
    Context, Outcome,
    catalog::{self, Cluster, Record},
    cli::cluster::{Command, Create, Start},
    down, kubectl,
    machine::shutdown_signal,
    output::{announce, outln, print, remark},
    own_parts::OwnParts,
    uninstall,
};
use contexts::Destination;
use luthier_assembly::DataDir;
use luthier_env::Env;
use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

pub(crate) async fn run(command: Command, parts: &OwnParts) -> Outcome {
    let env = Env::real();
    match command {
        Command::Create(args) => create(&env, &args, parts).await,
        Command::List { quiet } => list(quiet),
        Command::Start(args) => start(&env, &args, parts).await,
        Command::Stop { name, grace } => stop(&name, grace.limit(), parts).await,
        Command::Delete {
            names,
            max_grace_period,
        } => {
            delete_all(
                &env,
                &names,
                Duration::from_secs(max_grace_period.into()),
                parts,
            )
            .await
        }
        Command::Kubeconfig { name } => print(&contexts::own(&Cluster::find(&name)?)?.render()?),
    }
}

async fn create(env: &Env, args: &Create, parts: &OwnParts) -> Outcome {
    let cluster = Cluster::named(&args.start.name)?;
    require_new(&cluster)?;
    let destination = Destination::choose(args.start.kubeconfig.as_deref(), &Record::default())?;
    destination.check(&cluster)?;

    let interrupted = shutdown_signal(env);
    let _lock = register(&cluster, args, parts)?;
    let mut result = process::start(env, &cluster, args.start.wait, &interrupted, parts).await;
    if result.is_ok() {
        result = destination.add(env, &cluster).await;
    }
    if let Err(why) = result {
        let name = &cluster.name;
        if let Err(error) = remove(env, &cluster, Duration::ZERO, parts).await {
            remark(&format!(
                "luthier: {error}; `luthier cluster delete {name}` tries again"
            ));
        }
        return Err(why).context(format!("cannot create the cluster {name}"));
    }

    announce_start(&cluster, &destination, &args.start);
    Ok(())
}

fn require_new(cluster: &Cluster) -> Outcome {
    let name = &cluster.name;
    if cluster.exists() {
        return Err(format!(
            "the cluster {name} already exists: `{}` starts it, and \
             `luthier cluster delete {name}` removes it",
            cluster.start_command()
        )
        .into());
    }
    // A failed start would remove that data.
    if has_data(cluster) {
        let why = "it holds the data of another cluster: move it away, or choose another name";
        return Err(why).context(cluster.data_dir().display());
    }
    Ok(())
}

/// Writes the record of a new cluster, and returns its lock.
fn register(cluster: &Cluster, args: &Create, parts: &OwnParts) -> Outcome<File> {
    // One at a time, so that no two clusters take the same name or the same ranges.
    let root = catalog::root()?;
    create_folder(&root)?;
    let catalog = File::open(&root).context(root.display())?;
    catalog.lock().context(root.display())?;
    require_new(cluster)?;

    let record = Record {
        flags: flags::of_new_cluster(cluster, args, parts)?,
        program: parts.program_name(),
        ..Record::default()
    };
    create_folder(&cluster.folder)?;
    let lock = lock(cluster)?;
    cluster.save(&record)?;
    Ok(lock)
}

async fn start(env: &Env, args: &Start, parts: &OwnParts) -> Outcome {
    let cluster = Cluster::find(&args.name)?;
    let _lock = lock(&cluster)?;
    let destination = Destination::choose(args.kubeconfig.as_deref(), &cluster.record()?)?;
    destination.check(&cluster)?;

    let started = process::start(env, &cluster, args.wait, &shutdown_signal(env), parts).await;
    started.context(format!("cannot start the cluster {}", cluster.name))?;
    cluster.save(&Record {
        program: parts.program_name(),
        ..cluster.record()?
    })?;
    destination.add(env, &cluster).await?;
    announce_start(&cluster, &destination, args);
    Ok(())
}

fn announce_start(cluster: &Cluster, destination: &Destination, args: &Start) {
    let state = if args.wait.is_zero() {
        "running"
    } else {
        "ready"
    };
    announce(&format!(
        "The cluster {} is {state}. {}",
        cluster.name,
        destination.instructions(cluster)
    ));
    if !kubectl::is_installed() {
        announce(&format!("\n{}.", kubectl::MISSING));
    }
}

async fn stop(name: &str, grace_limit: Duration, parts: &OwnParts) -> Outcome {
    let cluster = Cluster::find(name)?;
    let _lock = lock(&cluster)?;
    if has_data(&cluster) {
        down::stop_and_purge(&cluster.data_dir(), grace_limit, parts).await?;
    }
    outln!(
        "the cluster {name} is stopped; `{}` starts it again",
        cluster.start_command()
    )
}

/// Deletes each cluster, also after another has failed.
async fn delete_all(
    env: &Env,
    names: &[String],
    grace_limit: Duration,
    parts: &OwnParts,
) -> Outcome {
    let mut failed = Vec::new();
    for name in names {
        if let Err(why) = delete(env, name, grace_limit, parts).await {
            failed.push(format!("cannot delete the cluster {name}: {why}"));
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(failed.join("; ").into())
    }
}

async fn delete(env: &Env, name: &str, grace_limit: Duration, parts: &OwnParts) -> Outcome {
    let cluster = Cluster::named(name)?;
    // As in kind, a script may clean up without knowing how far it got.
    if !cluster.record_file().try_exists()? {
        remark(&format!(
            "this user has no cluster named {name}, so nothing was deleted"
        ));
        return Ok(());
    }

    let _lock = lock(&cluster)?;
    remove(env, &cluster, grace_limit, parts).await?;
    outln!("the cluster {name} is deleted")
}

/// Removes a locked cluster. Files that the user has put into its folder stay.
async fn remove(env: &Env, cluster: &Cluster, grace_limit: Duration, parts: &OwnParts) -> Outcome {
    let record = cluster.record_unless_damaged()?.unwrap_or_default();
    let mut data = None;
    if has_data(cluster) {
        data = Some(down::stop_and_purge(&cluster.data_dir(), grace_limit, parts).await?);
    }
    let removed = contexts::remove(env, cluster, &record).await;
    removed.map_err(|why| {
        format!("{why}. The cluster is stopped; delete it again once that file can be changed")
    })?;
    if let Some(data) = data {
        uninstall::remove_data(data)?;
    }

    for file in [cluster.log(), cluster.previous_log(), cluster.record_file()] {
        luthier_fstree::remove(&file).context(file.display())?;
    }
    match fs::remove_dir(&cluster.folder) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed.context(cluster.folder.display()),
    }
}

fn list(is_quiet: bool) -> Outcome {
    let clusters = catalog::all()?;
    if is_quiet {
        return clusters
            .iter()
            .try_for_each(|cluster| outln!("{}", cluster.name));
    }
    if clusters.is_empty() {
        remark("this user has no named cluster: `luthier cluster create NAME` starts one");
        return Ok(());
    }

    let name_width = clusters
        .iter()
        .fold("NAME".len(), |width, one| width.max(one.name.len()));
    let context_width = name_width + catalog::CONTEXT_PREFIX.len();
    let print_row = |name: &str, state: &str, context: &str, server: &str| {
        outln!("{name:name_width$}   {state:7}   {context:context_width$}   {server}")
    };
    print_row("NAME", "STATUS", "CONTEXT", "SERVER")?;
    for cluster in &clusters {
        let state = if cluster.is_running() {
            "Running"
        } else {
            "Stopped"
        };
        // A cluster whose first start was interrupted has no kubeconfig.
        let own = contexts::own(cluster).ok();
        let server = own.as_ref().and_then(|own| own.server());
        print_row(
            &cluster.name,
            state,
            &cluster.context_name(),
            server.unwrap_or("<none>"),
        )?;
    }
    Ok(())
}

fn has_data(cluster: &Cluster) -> bool {
    DataDir::has_own(&cluster.data_dir(), "id")
}

fn create_folder(path: &Path) -> Outcome {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.context(path.display())
}

/// Keeps other commands from changing the cluster, until the result is dropped.
fn lock(cluster: &Cluster) -> Outcome<File> {
    let folder = File::open(&cluster.folder).context(cluster.folder.display())?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => Err(format!(
            "another command is changing the cluster {}: try again when it has ended",
            cluster.name
        )
        .into()),
        Err(TryLockError::Error(error)) => Err(error).context(cluster.folder.display()),
    }
}
