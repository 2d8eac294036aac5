//! The life of the process: from its arguments to the command that they name.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
use crate::explore;
use crate::{
    Failure, Outcome, about, agent, backup, certificate, cli::Command, cni, components, console,
    doctor, down, envtest, etcd, explain, image, install, invocation::Invocation, kube_apiserver,
    kubectl, logging, member, named, open_files, output, own_parts::OwnParts,
    progress::print_failure, revoke, rootless, secrets_encrypt, snapshot, status, target, terms,
    test_server, token, uninstall, up,
};
use futures::future::BoxFuture;
use luthier_env::Env;
use std::{ffi::OsString, process::ExitCode, time::Duration};

/// The time after which an idle thread of the blocking pool ends, and gives up its heap. The
/// threads take jobs in turn, so with tokio's 10 s a node's periodic checks would keep all that the
/// largest burst has ever started.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// A program's additions to the commands and to the process.
#[derive(Default)]
pub(crate) struct Program {
    pub(crate) parts: OwnParts,
    pub(crate) commit: Option<String>,
    pub(crate) setups: Vec<Box<dyn FnOnce(&str)>>,
    pub(crate) tasks: Vec<Box<dyn FnOnce(Env) -> BoxFuture<'static, ()>>>,
}

pub(crate) fn main(program: Program) -> ExitCode {
    let parts = &program.parts;

    // First, because the helper processes below report errors too.
    terms::install();
    // Each pod's shim is this binary, re-executed. In a shim, this call does not return.
    luthier_assembly::run_if_asked();
    luthier_testing::run_node_if_asked();
    if cni::is_requested() {
        return cni::run();
    }
    // Fails only if a provider is already installed.
    let _ = rustls::crypto::CryptoProvider::clone(&luthier_pki::provider()).install_default();
    if let Some(code) = rootless::purge::run_if_asked(parts) {
        return code;
    }
    let invocation = match envtest::command_line(std::env::args_os().collect()) {
        Ok((words, notes)) => {
            let mut invocation = match parse(words, parts) {
                Ok(invocation) => invocation,
                Err(why) => return fail(&why),
            };
            invocation.notes.extend(notes);
            invocation
        }
        Err(why) => {
            output::remark(&format!("luthier: {why}"));
            return ExitCode::FAILURE;
        }
    };
    if matches!(invocation.cli.command, Command::Cni) {
        return cni::run();
    }
    for setup in program.setups {
        setup(&invocation.name);
    }
    invocation
        .cli
        .logging
        .install(match invocation.cli.command {
            // Hundreds of clusters would warn of the faults that the search itself causes.
            Command::Explore(_) => "off",
            _ => logging::DEFAULT_LOG_FILTER,
        });
    if !open_files::is_passed_on(&invocation.cli.command) {
        open_files::raise_limit();
    }
    let workers = match invocation.cli.command {
        Command::Etcd(_) => luthier_store_etcd::EtcdServer::worker_threads(),
        Command::Up(_) | Command::Server(_) | Command::KubeApiserver(_) => {
            std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2))
        }
        _ => 2,
    };
    if let Some(cluster) = target::describe(&invocation.cli.command) {
        rootless::note(&format!("using {cluster}"));
    }
    if matches!(invocation.cli.command, Command::Image(_)) && parts.runtime.is_some() {
        let why = "`image` is for the built-in runtime, and this program has its own";
        return fail(&why.into());
    }
    if let Command::Image(image::Command::Load { names, from, data }) = &invocation.cli.command {
        let loaded = image::load::run(names, *from, &data.data_dir);
        return loaded.map_or_else(|why| fail(&why), |()| ExitCode::SUCCESS);
    }
    // Before the runtime, because only a process of one thread can enter a user namespace.
    let entered = enter_namespaces(&invocation.cli.command);
    // Only now, because that call may execute this program again.
    if !matches!(invocation.cli.command, Command::Doctor(_)) {
        invocation
            .notes
            .iter()
            .for_each(|text| rootless::note(text));
    }
    if let Err(why) = entered {
        return fail(&why);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(async {
                let env = Env::real();
                for task in program.tasks {
                    env.spawn("task of the program", task(env.clone())).detach();
                }
                let commit = program.commit.as_deref();
                match invocation.cli.command {
                    #[cfg(all(target_os = "linux", target_env = "gnu"))]
                    Command::Explore(args) => Ok(explore::run(*args).await),
                    _ => run(invocation, parts, commit)
                        .await
                        .map(|()| ExitCode::SUCCESS),
                }
            });
            runtime.shutdown_background();
            result
        }
        Err(e) => Err(format!("cannot start the async runtime: {e}").into()),
    };
    result.unwrap_or_else(|why| fail(&why))
}

/// Parses the command line, or exits with the help or with an error of usage.
fn parse(mut words: Vec<OsString>, parts: &OwnParts) -> Outcome<Invocation> {
    let invocation = Invocation::parse(words.clone(), parts).unwrap_or_else(|e| e.exit());
    // `doctor` takes the flags of a start, which a named cluster has in its record.
    if let Command::Doctor(doctor) = &invocation.cli.command
        && let Some(cluster) = &doctor.cluster
    {
        words.push("--data-dir".into());
        words.push(cluster.data_dir().into());
        words.extend(cluster.record()?.flags.into_iter().map(OsString::from));
        return Ok(Invocation::parse(words, parts).unwrap_or_else(|e| e.exit()));
    }
    Ok(invocation)
}

/// Enters the namespaces that `command` needs without root, if any.
fn enter_namespaces(command: &Command) -> Outcome {
    match command {
        Command::Up(up) => rootless::for_server(&up.server),
        Command::Server(server) => rootless::for_server(server),
        Command::Agent(agent) => rootless::for_agent(agent),
        Command::Backup(command) => backup::enter_namespaces(command),
        Command::Image(image) => rootless::for_images(image.data_dir()),
        _ => Ok(()),
    }
}

pub(crate) fn fail(why: &Failure) -> ExitCode {
    print_failure(why);
    ExitCode::FAILURE
}

async fn run(invocation: Invocation, parts: &OwnParts, commit: Option<&str>) -> Outcome {
    match invocation.cli.command {
        Command::Install(ref args) => install::run(args, &invocation),
        Command::Uninstall(args) => uninstall::run(&args, parts).await,
        Command::Doctor(ref args) => doctor::run(args, &invocation, parts).await,
        Command::Status(args) => status::run(&args).await,
        Command::Kubectl(args) => kubectl::run(&args),
        Command::Completion { shell } => about::completion(shell, parts),
        Command::Version => about::version(commit),
        Command::Up(args) => up::run(args, parts).await,
        Command::Cluster(command) => named::run(command, parts).await,
        Command::Server(args) => up::serve(args, parts).await,
        Command::Agent(args) => agent::run(args, parts).await,
        Command::TestServer(args) => test_server::run(args, parts).await,
        // On Linux with glibc, `main` runs this command, which has its own exit codes.
        Command::Explore(_) => Err("explore needs a build for Linux with glibc".into()),
        Command::Envtest(args) => envtest::run(&args),
        Command::KubeApiserver(args) => kube_apiserver::run(*args).await,
        Command::Controllers(args) => components::controllers(args).await,
        Command::Scheduler(args) => components::scheduler(args, parts).await,
        Command::Explain(command) => explain::explain(command, parts).await,
        Command::Simulate(command) => explain::simulate_drain(command, parts).await,
        Command::Etcd(args) => etcd::run(args).await,
        Command::Token(command) => token::run(command).await,
        Command::Node(command) => revoke::run(command).await,
        Command::Member(command) => member::run(command).await,
        Command::Certificate(command) => certificate::run(command).await,
        Command::SecretsEncrypt(command) => secrets_encrypt::run(command).await,
        Command::Console(args) => console::run(args).await,
        Command::Backup(command) => backup::run(command).await,
        Command::Snapshot(command) => snapshot::run(command).await,
        Command::Image(command) => image::run(command).await,
        Command::Cni => unreachable!("`main` runs it, outside the async runtime"),
        Command::Check(args) => {
            let named = args.cluster.map(|cluster| cluster.data_dir());
            member::check(&named.or(args.data_dir).unwrap_or(args.dir)).await
        }
        Command::Down(args) => down::run(&args.data.data_dir, args.grace.limit(), parts).await,
    }
}
