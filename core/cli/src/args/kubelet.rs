//! The flags that a node shares with Kubernetes' kubelet. luthier-kubelet defines and parses them.

use crate::{Failure, Outcome, config::is_given, failure::Subject};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use luthier_kubelet::{self as kubelet, KubeletOptions};

/// Its values are translated to other flags before the final parse.
const GENERIC_FLAG: &str = "kubelet-arg";

/// The names and values that were given.
#[derive(Clone, Debug)]
pub(crate) struct KubeletArgs(Vec<(String, String)>);

impl KubeletArgs {
    pub(crate) fn is_set(&self) -> bool {
        !self.0.is_empty()
    }

    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(given, _)| given == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn options(&self) -> Outcome<KubeletOptions> {
        let mut options = KubeletOptions::default();
        for (name, value) in &self.0 {
            options = options.with_flag(name, value).map_err(failure)?;
        }
        options.validate().map_err(failure)?;
        Ok(options)
    }
}

/// The subject of an error in the kubelet's options is the name of a flag.
fn failure(error: kubelet::Error) -> Failure {
    let flag = Subject::flag(error.subject());
    Failure::from(error).about(flag)
}

fn definitions() -> impl Iterator<Item = Arg> {
    KubeletOptions::FLAGS.iter().map(|flag| {
        let arg = Arg::new(flag.name)
            .long(flag.name)
            .value_name(flag.value_name);
        let default = Some(flag.default).filter(|text| !text.is_empty());
        arg.help(flag.help).default_values(default)
    })
}

impl Args for KubeletArgs {
    fn augment_args(command: Command) -> Command {
        let generic = Arg::new(GENERIC_FLAG)
            .long(GENERIC_FLAG)
            .value_name("NAME=VALUE")
            .help("A flag of Kubernetes' kubelet, in k3s's form; repeatable")
            .action(ArgAction::Append)
            .allow_hyphen_values(true);
        command.args(
            definitions()
                .chain([generic])
                .map(|arg| arg.help_heading("Kubelet")),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for KubeletArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let named = definitions()
            .filter(|arg| is_given(matches, arg))
            .filter_map(|arg| {
                let name = arg.get_id().as_str();
                Some((name.to_owned(), matches.get_one::<String>(name)?.clone()))
            });
        Ok(Self(named.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
