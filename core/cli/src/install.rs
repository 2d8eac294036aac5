//! `luthier install`: a systemd service for a server or an agent.

mod mounts;

use crate::{
    Context, Outcome,
    args::install::Install,
    config::{Config, has_value_name, is_given},
    invocation::Invocation,
    k3s::Flag,
    output::announce,
    unit::{self, MARKER, Manager, Unit, quoted},
};
use luthier_env::replace_file;
use std::{
    ffi::OsStr,
    fs,
    os::unix::fs::PermissionsExt,
    path::{self, PathBuf},
};

/// The variables without a flag that the service inherits from this command.
const INHERITED_VARIABLES: [&str; 10] = [
    "DOCKER_HOST",
    "LUTHIER_LOG",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// The flags, apart from `--data-dir`, that name a directory which the service fills.
const DIRECTORY_FLAGS: [&str; 2] = ["default-local-storage-path", "etcd-snapshot-dir"];

/// The lines that start the machine's service after its network and its container daemons.
const SYSTEM_ORDER: &str = "Wants=network-online.target
After=network-online.target containerd.service crio.service docker.service
";

/// The command line of the service, and its variables, which only its owner may read.
#[derive(Debug, Default)]
struct Service {
    words: Vec<String>,
    variables: Vec<(String, String)>,
    /// The lines of the unit that require its disks.
    mounts: String,
}

pub(crate) fn run(args: &Install, invocation: &Invocation) -> Outcome {
    if !args.no_start && !unit::has_systemd() {
        return Err("systemd does not run this machine: --no-start only writes the unit".into());
    }
    let manager = Manager::of_flag(args.user);
    let unit_dir = args
        .unit_dir
        .clone()
        .map_or_else(|| manager.unit_dir(), Ok)?;
    let service = Service::of(invocation, manager)?;
    let unit = path::absolute(unit_dir.join(unit::NAME))?;
    let variables = unit::environment_file(&unit);
    // Fails for a unit of the administrator's, which must not be replaced.
    let is_installed = Unit::read(&unit_dir)?.is_some();
    if !is_installed
        && fs::read(&variables).is_ok_and(|old| old != service.environment_file().as_bytes())
    {
        return Err("it belongs to no installed service: move it away first")
            .context(variables.display());
    }
    fs::create_dir_all(&unit_dir).context(unit_dir.display())?;
    replace_file(&variables, service.environment_file().as_bytes()).context(variables.display())?;
    replace_file(
        &unit,
        service
            .unit(manager, text(variables.as_os_str())?)
            .as_bytes(),
    )
    .and_then(|()| fs::set_permissions(&unit, fs::Permissions::from_mode(0o644)))
    .context(unit.display())?;
    announce(&format!("wrote {}", unit.display()));
    if !args.no_start {
        manager.systemctl(&["enable", text(unit.as_os_str())?])?;
        let flag = manager
            .flag()
            .map(|flag| format!(" {flag}"))
            .unwrap_or_default();
        announce(&format!(
            "starting the service; `journalctl{flag} -fu luthier` follows its log"
        ));
        manager.systemctl(&["restart", unit::NAME])?;
        announce(&format!("{} is running", unit::NAME));
    }
    if manager == Manager::User && !is_lingering() {
        announce("it ends with your last session, unless you run `loginctl enable-linger`");
    }
    Ok(())
}

/// Returns whether this user's systemd runs from boot to shutdown (loginctl(1)).
fn is_lingering() -> bool {
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid())
        .ok()
        .flatten();
    user.is_some_and(|user| {
        path::Path::new("/var/lib/systemd/linger")
            .join(user.name)
            .exists()
    })
}

impl Service {
    /// Collects the flags that were given. Those of the configuration file stay in that file.
    fn of(invocation: &Invocation, manager: Manager) -> Outcome<Self> {
        let Invocation {
            command,
            given,
            config,
            ..
        } = invocation;
        let mut service = Self::default();
        let program = std::env::current_exe().context("cannot find this program")?;
        service
            .words
            .extend([text(program.as_os_str())?, command.get_name()].map(Into::into));
        for arg in command.get_arguments() {
            let name = arg.get_long().unwrap_or_default();
            if matches!(name, "user" | "unit-dir" | "no-start" | "help") || !is_given(given, arg) {
                continue;
            }
            // Some of these hold secrets, and everybody can read a unit.
            if Flag::of_k3s(name).is_some_and(Flag::is_harmless) {
                continue;
            }
            let values = Vec::from_iter(given.get_raw(arg.get_id().as_str()).into_iter().flatten());
            if name == "datastore-endpoint" && service.add_postgres(&values)? {
                continue;
            }
            for value in values {
                let value = if has_value_name(arg, &["FILE", "DIR", "DIRS"]) {
                    path::absolute(value)?.into_os_string()
                } else {
                    value.to_owned()
                };
                let value = text(&value).context(format!("--{name}"))?;
                match arg.get_env().filter(|_| arg.is_hide_env_values_set()) {
                    Some(secret) => service.variables.push((text(secret)?.into(), value.into())),
                    None if arg.get_action().takes_values() => {
                        service.words.push(format!("--{name}={value}"));
                    }
                    None => service.words.push(format!("--{name}")),
                }
            }
        }
        if !service
            .words
            .iter()
            .any(|word| word.starts_with("--data-dir="))
        {
            match config.data_dir() {
                None => {
                    let dir = manager.data_dir()?;
                    service
                        .words
                        .push(format!("--data-dir={}", text(dir.as_os_str())?));
                }
                Some(dir) if dir.is_absolute() => {}
                Some(_) => {
                    return Err(
                        "a service needs an absolute `data-dir` in its configuration file".into(),
                    );
                }
            }
        }
        let inherited = |name: &&str| Some(((*name).to_owned(), std::env::var(name).ok()?));
        service
            .variables
            .extend(INHERITED_VARIABLES.iter().filter_map(inherited));

        if let Some(data_dir) = service.directory("data-dir", config, manager) {
            let others = DIRECTORY_FLAGS.map(|flag| service.directory(flag, config, manager));
            let mut paths = Vec::new();
            for path in mounts::required(&data_dir, others.into_iter().flatten().collect()) {
                paths.push(text(path.as_os_str()).context(path.display())?.to_owned());
            }
            service.mounts = paths.iter().map(|path| mounts::line(path)).collect();
            if matches!(manager, Manager::User) {
                service.mounts += &mounts::assertions(&paths).context("cannot read the mounts")?;
            }
        }
        Ok(service)
    }

    /// Adds the parts of a URL of PostgreSQL, with its password as a variable. Returns `false` for
    /// other endpoints.
    fn add_postgres(&mut self, parts: &[&std::ffi::OsStr]) -> Outcome<bool> {
        let parts = parts.iter().map(|part| part.to_string_lossy());
        let url = Vec::from_iter(parts).join(",");
        if !crate::postgres::is_url(&url)? {
            return Ok(false);
        }

        let options = crate::postgres::options(&url)?;
        self.words.push(format!("--datastore-endpoint={options}"));
        if let Some(password) = options.parameter("password") {
            self.variables.push(("PGPASSWORD".into(), password.into()));
        }
        Ok(true)
    }

    /// Returns the absolute path that a flag has on the command line, or else in the configuration.
    fn directory(&self, flag: &str, config: &Config, manager: Manager) -> Option<PathBuf> {
        let prefix = format!("--{flag}=");
        let given = self
            .words
            .iter()
            .rev()
            .find_map(|word| word.strip_prefix(&prefix));
        let configured = config.settings.iter().rfind(|one| one.name == flag);
        let value = given.or(configured.map(|one| one.value.as_str()))?;

        let working_dir = match manager {
            Manager::System => None,
            Manager::User => std::env::home_dir(),
        };
        (!value.is_empty()).then(|| working_dir.unwrap_or_else(|| "/".into()).join(value))
    }

    fn unit(&self, manager: Manager, environment_file: &str) -> String {
        let command = unit::command_line(&self.words);
        let mounts = &self.mounts;
        let environment_file = environment_file.replace('%', "%%");
        // A user's systemd has none of the machine's units, and may not lower the OOM score.
        let (order, protection, target) = match manager {
            Manager::System => (SYSTEM_ORDER, "OOMScoreAdjust=-999\n", "multi-user"),
            Manager::User => ("", "", "default"),
        };
        format!(
            "{MARKER}
[Unit]
Description=Luthier
{order}{mounts}
[Service]
Type=notify
EnvironmentFile=-{environment_file}
ExecStart={command}
Restart=on-failure
RestartSec=5s
# A server waits for its quorum, and an agent for a server.
TimeoutStartSec=infinity
# Pods outlive the service.
KillMode=process
Delegate=yes
LimitNOFILE=1048576
TasksMax=infinity
{protection}
[Install]
WantedBy={target}.target
"
        )
    }

    fn environment_file(&self) -> String {
        let line = |(name, value): &(String, String)| format!("{name}={}\n", quoted(value));
        self.variables.iter().map(line).collect()
    }
}

fn text(value: &OsStr) -> Outcome<&str> {
    let text = value
        .to_str()
        .filter(|text| !text.contains(char::is_control));
    Ok(text.ok_or("a unit can only hold UTF-8 without control characters")?)
}
