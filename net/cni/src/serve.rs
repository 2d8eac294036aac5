//! The plugin end: a [`NetworkPlugin`] as a CNI program.

mod config;
mod invocation;
mod relay;

pub use config::NetworkConfig;
pub use invocation::{Invocation, Response};
pub use relay::{Relay, forward};

use crate::{result::AddResult, runtime_config::apply_args, state_file, version::Version};
use invocation::{Code, Failure};
use luthier_env::{Disk, DiskLock, Env, RealDisk};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, Attachment, Error, NetworkPlugin};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, io, sync::Arc, time::Duration};

const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_POLL_PERIOD: Duration = Duration::from_millis(5);

/// A command with its checked arguments.
enum Command {
    Add(Box<(AttachRequest, AddResult)>),
    Check(AttachKey),
    Del(AttachKey, Option<AttachTarget>),
    Gc(BTreeSet<AttachKey>),
    Status,
}

/// Runs one CNI command on the plugin that `open` returns. Versions 0.3.0 to 1.1.0 are served.
///
/// # Guarantees
/// - `open` is called at most once, and not for `VERSION` or a malformed invocation.
/// - The invocations for one network run one at a time, across processes.
/// - The [`Attachment`] is kept on disk for `CHECK` and `DEL`.
///
/// # Assumptions
/// The plugin keeps its state in [`NetworkConfig::state_dir`], and needs no background task: the
/// process ends after each command.
///
/// # Error codes
/// Beside the other codes of the specification, a response has 3 if `CHECK` finds the attachment
/// missing or changed, 11 while the network is not ready, 50 if `STATUS` fails, and 100 for any other
/// failure, such as a full range.
///
/// # Examples
///
/// A program passes [`Invocation::from_process`] and returns [`Response::print`] from `main`.
///
/// ```
/// use luthier_net::{MemoryIpam, NetworkPlugin, Simulated};
/// use luthier_net_cni::{Invocation, serve};
/// use std::sync::Arc;
///
/// # let directory = tempfile::tempdir().unwrap();
/// # let directory = directory.path();
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let config = serde_json::json!({"cniVersion": "1.1.0", "name": "pods", "dataDir": directory});
/// let invocation = Invocation::new("STATUS", config.to_string());
/// let env = luthier_env::Env::real();
/// let response = serve(&env, &invocation, async |_| {
///     let addresses = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
///     Ok(Arc::new(Simulated::new(Arc::new(addresses))) as Arc<dyn NetworkPlugin>)
/// });
/// assert!(response.await.success);
/// # });
/// ```
pub async fn serve(
    env: &Env,
    invocation: &Invocation,
    open: impl AsyncFnOnce(&NetworkConfig) -> luthier_net::Result<Arc<dyn NetworkPlugin>>,
) -> Response {
    let (config, command) = match read_config(invocation) {
        Ok(Some(config)) => match Command::new(invocation, &config) {
            Ok(command) => (config, command),
            Err(failure) => return Response::new(config.version, Err(failure)),
        },
        Ok(None) => return versions(),
        Err(failure) => return Response::new(Version::GC, Err(failure)),
    };
    let is_status = matches!(command, Command::Status);
    let result = async {
        let _lock = lock(env, &config).await?;
        let plugin = open(&config).await?;
        command.run(env, &config, &*plugin).await
    };
    let result = result.await.map_err(|failure: Failure| {
        if is_status {
            Code::Unavailable.because(failure.message)
        } else {
            failure
        }
    });
    Response::new(config.version, result)
}

/// Returns the response to `VERSION`.
fn versions() -> Response {
    let supported = Vec::from_iter(served().map(|version| version.to_string()));
    let info = json!({"cniVersion": supported.last(), "supportedVersions": supported});
    Response::new(Version::GC, Ok(Some(info)))
}

fn served() -> impl Iterator<Item = Version> {
    Version::ALL.into_iter().filter(|v| *v >= Version::CHAINS)
}

/// Returns `None` for `VERSION`, which needs no configuration.
fn read_config(invocation: &Invocation) -> Result<Option<NetworkConfig>, Failure> {
    if invocation.required("CNI_COMMAND")? == "VERSION" {
        return Ok(None);
    }
    let json: Value = serde_json::from_slice(invocation.config.as_ref().map_err(Clone::clone)?)
        .map_err(|e| Code::Undecodable.because(format!("the configuration is not JSON: {e}")))?;
    let Some(version) = served().find(|version| json["cniVersion"] == version.to_string()) else {
        let given = &json["cniVersion"];
        let oldest = Version::CHAINS;
        let newest = Version::GC;
        let why = format!("cniVersion is {given}; it must be from {oldest} to {newest}");
        return Err(Code::IncompatibleVersion.because(why));
    };
    NetworkConfig::new(json, version).map(Some)
}

async fn lock(env: &Env, config: &NetworkConfig) -> Result<DiskLock, Failure> {
    let subject = config.directory().display();
    let failure = |e: io::Error| Code::Io.because(format!("lock {subject}: {e}"));
    let disk = RealDisk::new(config.directory()).map_err(failure)?;
    let wait = async {
        loop {
            match disk.lock() {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                locked => return locked.map_err(failure),
            }
            env.sleep(LOCK_POLL_PERIOD).await;
        }
    };
    let locked = env.timeout(LOCK_TIMEOUT, wait).await;
    locked.map_err(|_| Code::TryAgain.because(format!("another process has locked {subject}")))?
}

impl Command {
    fn new(invocation: &Invocation, config: &NetworkConfig) -> Result<Self, Failure> {
        let name = invocation.required("CNI_COMMAND")?;
        let bad_variable = |why: String| Code::InvalidVariable.because(why);
        let bad_config = |why: String| Code::InvalidConfig.because(why);
        let key = || -> Result<AttachKey, Failure> {
            let container = invocation.required("CNI_CONTAINERID")?;
            let key = AttachKey::new(config.name(), container, invocation.required("CNI_IFNAME")?);
            state_file::check_key(&key).map_err(bad_variable)?;
            Ok(key)
        };
        let netns = invocation.required("CNI_NETNS");
        let netns = netns.map(|path| AttachTarget::Netns(path.into()));
        let since = |version: Version| {
            if config.version >= version {
                Ok(())
            } else {
                Err(Code::IncompatibleVersion.because(format!("{name} needs {version}")))
            }
        };
        match name {
            "ADD" => {
                let mut request = AttachRequest::new(key()?, netns?);
                apply_args(invocation.optional("CNI_ARGS"), &mut request).map_err(bad_variable)?;
                let fields = &config.fields;
                let applied = fields.runtime_config.apply(&mut request);
                applied.map_err(bad_config)?;
                let earlier = fields
                    .prev_result
                    .as_ref()
                    .map(AddResult::parse)
                    .transpose();
                let earlier = earlier.map_err(|why| bad_config(format!("prevResult: {why}")))?;
                Ok(Self::Add(Box::new((request, earlier.unwrap_or_default()))))
            }
            "DEL" => Ok(Self::Del(key()?, netns.ok())),
            "CHECK" => since(Version::CHECK).and(key()).map(Self::Check),
            "GC" => {
                since(Version::GC)?;
                Ok(Self::Gc(config.valid_attachments()?.into_iter().collect()))
            }
            "STATUS" => since(Version::GC).map(|()| Self::Status),
            _ => Err(bad_variable(format!(
                "CNI_COMMAND is {name:?}; it must be ADD, CHECK, DEL, GC, STATUS or VERSION"
            ))),
        }
    }

    async fn run(
        self,
        env: &Env,
        config: &NetworkConfig,
        plugin: &dyn NetworkPlugin,
    ) -> Result<Option<Value>, Failure> {
        let path = |key: &AttachKey| state_file::path(config.directory(), key);
        let stored = |key: &AttachKey| -> io::Result<Attachment> {
            Ok(serde_json::from_slice(&fs::read(path(key))?)?)
        };
        if matches!(self, Self::Add(_) | Self::Status)
            && let Some(ranges) = config.ranges()?
        {
            plugin.configure(&ranges).await?;
        }
        match self {
            Self::Add(arguments) => {
                let (request, mut result) = *arguments;
                let attachment = plugin.attach(&request).await?;
                // If this fails, the runtime sends DEL, which does not need the file.
                state_file::write(env, path(&request.key), &attachment).await?;
                let netns = match &request.place {
                    AttachTarget::Netns(path) => path.to_string_lossy(),
                    _ => "".into(),
                };
                result.append(&attachment, &netns, config.version);
                return Ok(Some(json!(result)));
            }
            Self::Check(key) => {
                let attachment = stored(&key).map_err(|e| {
                    Code::UnknownContainer.because(Error::io("find", key.to_string(), e))
                })?;
                plugin.check(&attachment).await?;
            }
            Self::Del(key, place) => {
                let attachment = stored(&key).ok();
                let detached = plugin.detach(&key, place.as_ref(), attachment.as_ref());
                detached.await?;
                state_file::remove(&path(&key))?;
            }
            Self::Gc(valid) => {
                plugin.gc(&valid).await?;
                let keys = state_file::keys(config.directory())?;
                for key in keys.iter().filter(|key| !valid.contains(key)) {
                    state_file::remove(&path(key))?;
                }
            }
            // The runtime would never send the ADD that makes the plugin ready.
            Self::Status if config.awaits_ranges() => {}
            Self::Status => plugin.status().await?,
        }
        Ok(None)
    }
}
