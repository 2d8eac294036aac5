//! The flags that only k3s defines. They are hidden, and are translated before the final parse.

use crate::k3s::{AGENT, FLAGS, Flag, SERVER};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

#[derive(Clone, Debug)]
pub(crate) struct K3sArgs;

fn definition(flag: &Flag) -> Arg {
    let arg = Arg::new(flag.name)
        .long(flag.name)
        .hide(true)
        .action(ArgAction::Append);
    if flag.is_boolean {
        arg.num_args(0..=1).default_missing_value("true")
    } else {
        arg.allow_hyphen_values(flag.name.ends_with("-arg"))
    }
}

impl Args for K3sArgs {
    fn augment_args(command: Command) -> Command {
        let flags = FLAGS
            .iter()
            .filter(|flag| [AGENT, SERVER].contains(&flag.program));
        command.args(flags.map(definition))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for K3sArgs {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, Error> {
        Ok(Self)
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), Error> {
        Ok(())
    }
}
