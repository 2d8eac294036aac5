//! `luthier envtest`: a folder in which this binary has the names of envtest's programs.
//!
//! Source: `pkg/internal/testing/process/bin_path_finder.go` of controller-runtime.

pub(crate) mod flags;

use crate::{Context, Outcome, args::envtest::Envtest, kubectl, output::outln};
use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::fs::symlink,
    path::{self, Path},
};

/// The programs that this binary stands in for. Each is also one of its commands.
const PROGRAMS: [&str; 2] = [API_SERVER, ETCD];
const ETCD: &str = "etcd";
const API_SERVER: &str = "kube-apiserver";
/// The file beside the links that holds flags for the API server, one a line.
const FLAGS_FILE: &str = "kube-apiserver.flags";

pub(crate) fn run(args: &Envtest) -> Outcome {
    let dir = path::absolute(&args.dir).context(args.dir.display())?;
    fs::create_dir_all(&dir).context(dir.display())?;
    let own = env::current_exe().context("the path of this program")?;

    if let Some(taken) = (PROGRAMS.iter().map(|name| dir.join(name))).find(|path| is_program(path))
    {
        return Err("this is not a link: remove it, or choose another folder")
            .context(taken.display());
    }
    for name in PROGRAMS {
        let path = dir.join(name);
        link(&own, &path).context(path.display())?;
    }

    // envtest runs kubectl only for a suite that asks for it.
    let path = dir.join("kubectl");
    if let Some(found) = kubectl::find().filter(|_| !path.exists()) {
        let found = found.canonicalize().context(found.display())?;
        link(&found, &path).context(path.display())?;
    }

    let flags = args.nodes.map(|count| format!("--nodes={count}\n"));
    let path = dir.join(FLAGS_FILE);
    luthier_env::replace_file(&path, flags.unwrap_or_default().as_bytes())
        .context(path.display())?;
    outln!("{}", dir.display())
}

/// Returns whether something other than a link is at `path`.
fn is_program(path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|found| !found.is_symlink())
}

/// Makes `path` a link to `target`. A correct link stays in place, because a suite may be using it.
fn link(target: &Path, path: &Path) -> io::Result<()> {
    let is_correct = || path.read_link().is_ok_and(|found| found == target);
    if path.is_symlink() && !is_correct() {
        fs::remove_file(path)?;
    }
    match symlink(target, path) {
        Err(_) if is_correct() => Ok(()),
        linked => linked,
    }
}

/// Turns the command line of kube-apiserver or etcd into one that clap takes, with a note on each flag
/// that has no effect. Any other is returned as it is.
pub(crate) fn command_line(words: Vec<OsString>) -> Outcome<(Vec<OsString>, Vec<String>)> {
    let mut words = with_command(words)?;
    let mut index = 1;
    let table = loop {
        match words.get(index).and_then(|word| word.to_str()) {
            Some(API_SERVER) => break flags::API_SERVER,
            Some(ETCD) => break flags::ETCD,
            // The flags of every command may come first.
            Some("--log-format" | "--logging-format") => index += 2,
            Some(flag) if flag == "--debug" || flag.starts_with("--log") => index += 1,
            _ => return Ok((words, vec![])),
        }
    };

    let sorted = flags::sort(table, &words.split_off(index + 1))?;
    words.extend(sorted.words);
    let note = |(name, reason)| format!("--{name} has no effect: {reason}");
    Ok((words, sorted.ignored.into_iter().map(note).collect()))
}

/// Replaces the name of one of envtest's programs with `luthier` and the command of that name.
fn with_command(words: Vec<OsString>) -> Outcome<Vec<OsString>> {
    let Some((program, given)) = words.split_first() else {
        return Ok(words);
    };
    let program = Path::new(program);
    let is_named = |name: &&str| program.file_name().is_some_and(|own| own == *name);
    let Some(command) = PROGRAMS.into_iter().find(is_named) else {
        return Ok(words);
    };
    if given == ["--version"] {
        return Ok(vec!["luthier".into(), "version".into()]);
    }

    let mut line: Vec<OsString> = vec!["luthier".into(), command.into()];
    // A bare name was found on PATH, so it does not lead to the folder.
    if command == API_SERVER && program != Path::new(API_SERVER) {
        let path = program.with_file_name(FLAGS_FILE);
        match fs::read_to_string(&path) {
            Ok(flags) => line.extend(
                flags
                    .lines()
                    .filter(|flag| !flag.is_empty())
                    .map(OsString::from),
            ),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e).context(path.display()),
        }
    }
    line.extend_from_slice(given);
    Ok(line)
}
