//! The systemd unit that `luthier install` writes, as other commands read it.

use crate::{Context, Outcome, config::Config};
use std::{
    env, fs, io,
    path::{self, Path, PathBuf},
    process::Command,
};

pub(crate) const NAME: &str = "luthier.service";
/// The first line of the unit. A unit without it is the administrator's, and is left alone.
pub(crate) const MARKER: &str =
    "# Written by `luthier install`. Change it with `systemctl edit luthier`.";

/// The systemd that runs a unit.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Manager {
    System,
    User,
}

impl Manager {
    /// Returns the one that `--user` selects.
    pub(crate) fn of_flag(is_user: bool) -> Self {
        if is_user { Self::User } else { Self::System }
    }

    /// Returns the user's own, unless the user is root.
    pub(crate) fn of_this_user() -> Option<Self> {
        (!luthier_rootless::is_machine_root()).then_some(Self::User)
    }

    pub(crate) fn unit_dir(self) -> Outcome<PathBuf> {
        match self {
            Self::System => Ok("/etc/systemd/system".into()),
            Self::User => Ok(base_dir("XDG_CONFIG_HOME", ".config")?.join("systemd/user")),
        }
    }

    /// Returns the default data directory of its service.
    pub(crate) fn data_dir(self) -> Outcome<PathBuf> {
        match self {
            Self::System => Ok("/var/lib/luthier".into()),
            Self::User => Ok(base_dir("XDG_DATA_HOME", ".local/share")?.join("luthier")),
        }
    }

    /// Returns the flag of systemctl and journalctl that selects it.
    pub(crate) fn flag(self) -> Option<&'static str> {
        (self == Self::User).then_some("--user")
    }

    pub(crate) fn systemctl(self, args: &[&str]) -> Outcome {
        let args = Vec::from_iter(self.flag().into_iter().chain(args.iter().copied()));
        let status = Command::new("systemctl").args(&args).status();
        match status.context("cannot run systemctl")? {
            status if status.success() => Ok(()),
            status => Err(format!("`systemctl {}` failed ({status})", args.join(" ")).into()),
        }
    }
}

/// An installed unit.
#[derive(Debug)]
pub(crate) struct Unit {
    pub(crate) path: PathBuf,
    /// The program, `server` or `agent`, and flags in the form `--name=value`.
    pub(crate) words: Vec<String>,
}

impl Unit {
    /// Reads the unit in `directory`, if there is one. Fails for one of the administrator's.
    pub(crate) fn read(directory: &Path) -> Outcome<Option<Self>> {
        let path = path::absolute(directory.join(NAME))?;
        let bytes = match fs::read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.context(path.display())?,
        };
        if !bytes.starts_with(MARKER.as_bytes()) {
            return Err("not written by `luthier install`: move it away first")
                .context(path.display());
        }

        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        let text = text.replace("\\\n", " ");
        let command = text
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("ExecStart="));
        let words = split(command.unwrap_or_default());
        Ok(Some(Self { path, words }))
    }

    /// Returns the service's data directory, if its flags or its configuration file name one.
    pub(crate) fn data_dir(&self) -> Outcome<Option<PathBuf>> {
        if let Some(dir) = self.value(["--data-dir", "-d"]) {
            return Ok(Some(dir.into()));
        }
        let file = self.value(["--config", "-c"]).map(Path::new);
        Ok(Config::load(file)?.data_dir())
    }

    /// Returns a flag's value. A unit that was edited may have it as a word of its own.
    fn value(&self, names: [&str; 2]) -> Option<&str> {
        let value_at = |(index, word): (usize, &String)| match word.split_once('=') {
            Some((name, _)) if names.contains(&name) => Some(&self.words[index][name.len() + 1..]),
            None if names.contains(&word.as_str()) => self.words.get(index + 1).map(String::as_str),
            _ => None,
        };
        self.words.iter().enumerate().find_map(value_at)
    }
}

/// Returns the path of the file with the variables of the unit at `unit`.
pub(crate) fn environment_file(unit: &Path) -> PathBuf {
    unit.with_added_extension("env")
}

/// Quotes a value of the environment file.
pub(crate) fn quoted(word: &str) -> String {
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Formats the value of `ExecStart`.
pub(crate) fn command_line(words: &[String]) -> String {
    // systemd expands specifiers and variables even inside quotes.
    let literal = |word: &String| quoted(word).replace('%', "%%").replace('$', "$$");
    Vec::from_iter(words.iter().map(literal)).join(" \\\n    ")
}

/// Splits a command line into words, by the rules of systemd.service(5).
fn split(line: &str) -> Vec<String> {
    let line = line.replace("%%", "%").replace("$$", "$");
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.get_or_insert_default().extend(characters.next()),
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if quote == Some(character) => quote = None,
            ' ' | '\t' if quote.is_none() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

/// Returns whether systemd runs this machine, as sd_booted(3) does.
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Returns `$variable`, or else `fallback` in the home directory (XDG Base Directory Specification).
fn base_dir(variable: &str, fallback: &str) -> Outcome<PathBuf> {
    let named = env::var_os(variable).map(PathBuf::from);
    let dir = named.filter(|dir| dir.is_absolute());
    let dir = dir.or_else(|| Some(env::home_dir()?.join(fallback)));
    Ok(dir.ok_or("this user has no home directory: set HOME")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(command: &str) -> Unit {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("{MARKER}\n[Service]\nExecStart={command}\nRestart=on-failure\n");
        fs::write(dir.path().join(NAME), text).unwrap();
        Unit::read(dir.path()).unwrap().unwrap()
    }

    #[test]
    fn written_command_line_is_read_back_unchanged() {
        let words = ["/a b", "server", r#"--data-dir=/%%x $$y "z" \"#, "--x=it's"];
        let words = words.map(str::to_owned);

        let unit = unit(&command_line(&words));

        assert_eq!(unit.words, words);
        assert_eq!(
            unit.data_dir().unwrap().unwrap(),
            Path::new(r#"/%%x $$y "z" \"#)
        );
    }

    #[test]
    fn data_directory_is_found_in_an_edited_unit() {
        for flag in ["--data-dir '/a b'", "-d \"/a b\"", "--data-dir=\"/a b\""] {
            let unit = unit(&format!("/bin/luthier server --debug {flag}"));
            assert_eq!(
                unit.data_dir().unwrap().unwrap(),
                Path::new("/a b"),
                "{flag}"
            );
        }
    }
}
