//! `luthier test-server`: a test cluster on a loopback port, for tests in any language.

use crate::{
    Outcome,
    args::{
        access,
        test_server::{ImageScript, Step, TestServer},
    },
    components::scheduler_config,
    failure::Context,
    kubeconfig,
    machine::shutdown_signal,
    own_parts::{self, OwnParts},
};
use luthier_assembly::server::kubeconfig_file::{self, Document, Lock};
use luthier_env::Env;
use luthier_testing::{Served, TestCluster};
use std::{
    fs::File,
    io::{self, Write},
    net::Ipv4Addr,
    path::Path,
};

pub(crate) async fn run(args: TestServer, parts: &OwnParts) -> Outcome {
    let env = Env::real();
    let stop = shutdown_signal(&env);
    let served = luthier_env::select! {
        () = stop.cancelled() => return Ok(()),
        served = start(&args, parts) => served?,
    };
    let text = served.kubeconfig().to_owned() + &kubeconfig_file::disposable_mark(served.url());
    let mut shared = None;
    if let Some(file) = &args.write_kubeconfig {
        let merged = kubeconfig_file::merge(&env, file, &text).await;
        shared = merged.context(file.display())?.map(|before| (file, before));
    }
    print_and_close(&text).context("standard output")?;
    // The reader of standard error may have gone, which must not end the cluster.
    let url = served.url();
    let _ = writeln!(
        io::stderr(),
        "the test cluster is at {url}; Ctrl-C stops it"
    );
    stop.cancelled().await;

    if let Some((file, before)) = shared.filter(|(file, _)| file.exists()) {
        let removed = remove_context(&env, file, &text, &before).await;
        removed.context(file.display())?;
    }
    Ok(())
}

/// Removes the context from a file that has others, because a test cluster never returns.
async fn remove_context(env: &Env, path: &Path, own: &str, before: &Document) -> io::Result<()> {
    let own = Document::parse(own)?;
    let _lock = Lock::acquire(env, path).await?;
    let mut file = kubeconfig_file::read(path)?;

    let is_gone = |name: &str| before.has_context(name) && !file.has_context(name);
    let previous = before.current_context().filter(|name| !is_gone(name));
    file.remove(
        kubeconfig::CONTEXT,
        own.authority().unwrap_or_default(),
        previous,
    );
    kubeconfig_file::save(path, &file)
}

async fn start(args: &TestServer, parts: &OwnParts) -> Outcome<Served> {
    let access = access::with_plugins(&args.enable_admission_plugins);
    let mut builder = TestCluster::builder().with_api(move |api| api.with_access(access.clone()));
    if !args.api_only {
        let (_, profiles) = scheduler_config(None, parts)?;
        builder = builder.with_control_plane(move |plane| plane.with_scheduler(profiles.clone()));
    }
    let hooks = parts.control_plane.clone();
    builder = builder.with_control_plane(move |plane| own_parts::apply(&hooks, plane));

    let builder = if args.api_only {
        builder.api_only()
    } else if args.containers {
        builder.with_containers()
    } else {
        // No client of the port can partition a node or stop the master.
        builder.with_nodes(args.nodes.into()).with_shared_caches()
    };
    let cluster = builder.start().await?;
    for script in &args.image {
        script_image(&cluster, script);
    }
    for archive in &args.load {
        cluster.load_archive(archive).await.context("--load")?;
    }
    for path in &args.apply {
        cluster.apply(path).await.context("--apply")?;
    }
    let served = cluster.serve_on((Ipv4Addr::LOCALHOST, args.port).into());
    served.await.context("--port")
}

pub(crate) fn script_image(cluster: &TestCluster, script: &ImageScript) {
    let image = cluster.image(&script.pattern);
    for step in &script.steps {
        match step {
            Step::ReadyAfter(time) => image.ready_after(*time),
            Step::NeverReady => image.never_ready(),
            Step::Exit(code) => image.then_exit(*code),
            Step::Crash => image.crash(),
            Step::FailPull => image.fail_pull("the image is scripted with fail-pull"),
            Step::Log(line) => image.log(line),
        };
    }
}

/// Prints `text` and closes standard output, so that a parent can read the pipe to its end.
fn print_and_close(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(nix::unistd::dup2_stdout(null)?)
}
