//! The flags that select the data directory of an existing cluster: by its path, or by its name.

use crate::{catalog::Cluster, discovery::LOCAL_DATA_DIR, invalid_value::InvalidValue};
use clap::{
    Arg, ArgMatches, Args, Command, Error, FromArgMatches, error::ErrorKind, parser::ValueSource,
};
use std::path::PathBuf;

/// The directory of a command that starts a process in it.
#[derive(Args, Clone, Debug)]
pub(crate) struct OwnDataDir {
    /// Directory that holds the store, keys and node state
    #[arg(
        short,
        long,
        value_name = "DIR",
        default_value = LOCAL_DATA_DIR,
        env = "LUTHIER_DATA_DIR"
    )]
    pub(crate) data_dir: PathBuf,
}

/// The directory that `--data-dir` or `--cluster` selects.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    pub(crate) data_dir: PathBuf,
}

/// Parses the value of `--cluster`.
pub(crate) fn existing(name: &str) -> Result<Cluster, InvalidValue> {
    Cluster::find(name).map_err(InvalidValue::new)
}

impl Args for DataDir {
    fn augment_args(command: Command) -> Command {
        let cluster = Arg::new("cluster")
            .long("cluster")
            .value_name("NAME")
            .value_parser(existing)
            .help("Use this named cluster");
        OwnDataDir::augment_args(command).arg(cluster)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for DataDir {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        // Clap's own conflicts would also count LUTHIER_DATA_DIR, which a flag overrides.
        let has_path = matches.value_source("data_dir") == Some(ValueSource::CommandLine);
        let data_dir = match matches.get_one::<Cluster>("cluster") {
            Some(_) if has_path => {
                let why = "--cluster cannot be used with --data-dir\n";
                return Err(Error::raw(ErrorKind::ArgumentConflict, why));
            }
            Some(cluster) => cluster.data_dir(),
            None => OwnDataDir::from_arg_matches(matches)?.data_dir,
        };
        Ok(Self { data_dir })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
