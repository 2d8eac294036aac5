//! `KubeSchedulerConfiguration`, version `kubescheduler.config.k8s.io/v1`: the file that kube-scheduler starts with.

mod file;
mod mistakes;
mod plugins;
mod validation;

use crate::{DEFAULT_SCHEDULER, Profiles, extender::Extenders, profiles::Profile};
pub(crate) use file::{ExtenderFile, TlsFile};
use file::{File, ProfileFile};
use luthier_kube::ObjectKey;
use luthier_sched::{FilterPlugin, Framework, ScorePlugin};
pub use mistakes::ValidationErrors;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

/// How pods are to be placed: by whom, with which plugins, after which rests.
///
/// ```
/// use luthier_sched_kube::Configuration;
///
/// let configuration = Configuration::parse("
///   apiVersion: kubescheduler.config.k8s.io/v1
///   kind: KubeSchedulerConfiguration
///   profiles:
///   - schedulerName: default-scheduler
///   - schedulerName: packing
///     pluginConfig:
///     - name: NodeResourcesFit
///       args: { scoringStrategy: { type: MostAllocated, resources: [{ name: cpu, weight: 1 }] } }
/// ")?;
/// let names: Vec<_> = configuration.schedulers()?.into_iter().map(|(name, _)| name).collect();
/// assert_eq!(names, ["default-scheduler", "packing"]);
///
/// let wrong = Configuration::parse("
///   apiVersion: kubescheduler.config.k8s.io/v1
///   kind: KubeSchedulerConfiguration
///   percentageOfNodesToScore: 101
/// ").unwrap_err();
/// assert_eq!(wrong.to_string(), "percentageOfNodesToScore: Invalid value: 101: not in valid range [0-100]");
/// # Ok::<(), luthier_sched_kube::ValidationErrors>(())
/// ```
///
/// # What has no effect here
/// `parallelism`, the debugging switches, the times in `leaderElection` and the rates in `clientConnection` are read and not used. Plugins are
/// chosen at the extension points that decide: preFilter, filter, postFilter, preScore and score. Scheduling gates, the order of the queue and
/// binding are always as by default.
#[derive(Clone)]
pub struct Configuration {
    file: File,
    makers: BTreeMap<String, Maker>,
}

type Maker = Arc<dyn Fn(&Value) -> Result<Plugin, String> + Send + Sync>;

/// A plugin for the points that it has something to say at.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Plugin {
    /// For preFilter and filter.
    pub filter: Option<Box<dyn FilterPlugin>>,
    /// For preScore and score.
    pub score: Option<Box<dyn ScorePlugin>>,
}

impl Plugin {
    /// One that filters.
    pub fn filter(plugin: impl FilterPlugin + 'static) -> Self {
        Self::default().and_filter(plugin)
    }

    /// One that scores.
    pub fn score(plugin: impl ScorePlugin + 'static) -> Self {
        Self::default().and_score(plugin)
    }

    /// It filters, too.
    pub fn and_filter(mut self, plugin: impl FilterPlugin + 'static) -> Self {
        self.filter = Some(Box::new(plugin));
        self
    }

    /// It scores, too.
    pub fn and_score(mut self, plugin: impl ScorePlugin + 'static) -> Self {
        self.score = Some(Box::new(plugin));
        self
    }
}

impl fmt::Debug for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let makers: Vec<_> = self.makers.keys().collect();
        let mut out = f.debug_struct("Configuration");
        out.field("file", &self.file).field("plugins", &makers);
        out.finish()
    }
}

impl Default for Configuration {
    /// One profile, the `default-scheduler`, with everything as kube-scheduler has it.
    fn default() -> Self {
        let file = File {
            profiles: vec![ProfileFile::default()],
            ..File::default()
        };
        Self {
            file,
            makers: BTreeMap::new(),
        }
    }
}

impl Configuration {
    /// Reads a file's text, YAML or JSON.
    ///
    /// # Errors
    /// When kube-scheduler would not start with it: everything that is wrong.
    pub fn parse(text: &str) -> Result<Self, ValidationErrors> {
        let mut wrong = ValidationErrors::default();
        match serde_saphyr::from_str::<Value>(text) {
            Ok(value) => return Self::read(&value),
            Err(e) => wrong.say(e.to_string()),
        }
        Err(wrong)
    }

    /// Reads a configuration that is parsed already.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn read(value: &Value) -> Result<Self, ValidationErrors> {
        let mut wrong = ValidationErrors::default();
        let (version, kind) = (value["apiVersion"].as_str(), value["kind"].as_str());
        let kind = kind.unwrap_or_default();
        if version != Some(validation::VERSION) || kind != "KubeSchedulerConfiguration" {
            let version = version.unwrap_or_default();
            wrong.say(format!(
                "no kind \"{kind}\" is registered for version \"{version}\""
            ));
            return Err(wrong);
        }
        let mut file: File = match read(value, "", &mut wrong) {
            Ok(file) => file,
            Err(why) => {
                wrong.say(why);
                return Err(wrong);
            }
        };
        if file.profiles.is_empty() {
            file.profiles.push(ProfileFile::default());
        }
        validation::validate(&file, &mut wrong);
        match wrong.is_empty() {
            true => Ok(Self {
                file,
                makers: BTreeMap::new(),
            }),
            false => Err(wrong),
        }
    }

    /// Adds a plugin that profiles can name. `make` is given the arguments that a profile has for it; it is called anew for each
    /// term of leadership and after a panic, and must not fail with arguments that it took once.
    pub fn with_plugin(
        mut self,
        name: &str,
        make: impl Fn(&Value) -> Result<Plugin, String> + Send + Sync + 'static,
    ) -> Self {
        self.makers.insert(name.into(), Arc::new(make));
        self
    }

    /// For each profile its name, which pods have as `schedulerName`, and its scheduler, without extenders.
    ///
    /// # Errors
    /// When a profile names a plugin that is not there, or one that does not do what is asked of it.
    pub fn schedulers(&self) -> Result<Vec<(String, Framework)>, ValidationErrors> {
        let mut wrong = ValidationErrors::default();
        let mut all = vec![];
        for profile in &self.file.profiles {
            let name = profile.name();
            match self.framework(profile) {
                Ok(framework) => all.push((name.to_owned(), framework)),
                Err(why) => wrong.say(format!("creating profile for scheduler name {name}: {why}")),
            }
        }
        match wrong.is_empty() {
            true => Ok(all),
            false => Err(wrong),
        }
    }

    /// All that a [`Scheduling`](crate::Scheduling) loop needs of it. With extenders this must be called within a tokio runtime.
    ///
    /// # Errors
    /// As [`schedulers`](Self::schedulers), and when an extender's address, timeout or certificates cannot be read.
    pub fn profiles(&self) -> Result<Profiles, ValidationErrors> {
        let mut wrong = self.schedulers().err().unwrap_or_default();
        let extenders = Extenders::new(&self.file.extenders).map_err(|why| wrong.say(why));
        let (Ok(extenders), true) = (extenders, wrong.is_empty()) else {
            return Err(wrong);
        };
        let seconds = |said: Option<i64>, or| {
            said.map_or(or, |s| {
                Duration::from_secs(s.unsigned_abs().min(u32::MAX.into()))
            })
        };
        let each = self.file.profiles.iter().map(|file| {
            let (all, own, extenders) = (self.clone(), file.clone(), extenders.clone());
            let mut profile = Profile::new(file.name(), move || {
                let (framework, extenders) = (all.framework(&own), extenders.clone());
                let framework =
                    framework.expect("its plugins were made from these arguments before");
                framework.with_extender(move |pod| extenders.concern(pod))
            });
            let timeout = file.args("VolumeBinding")["bindTimeoutSeconds"].as_i64();
            profile.volume_timeout = seconds(timeout, profile.volume_timeout);
            profile
        });
        let mut profiles = Profiles::of(each.collect());
        profiles.extenders = extenders;
        let backoff = &mut profiles.backoff;
        backoff.initial = seconds(self.file.pod_initial_backoff_seconds, backoff.initial);
        backoff.max = seconds(self.file.pod_max_backoff_seconds, backoff.max);
        Ok(profiles)
    }

    /// The Lease by which one of several such schedulers is elected. `None` with `leaderElect: false`.
    ///
    /// Unless `leaderElection` names it, it is `kube-system/kube-scheduler`, or has the first profile's name where none is the
    /// `default-scheduler`: a second scheduler then does not stand by for the first.
    pub fn lease(&self) -> Option<ObjectKey> {
        let election = self.file.leader_election.as_ref().unwrap_or(&Value::Null);
        let name = match self
            .file
            .profiles
            .iter()
            .any(|p| p.name() == DEFAULT_SCHEDULER)
        {
            true => "kube-scheduler",
            false => self.file.profiles[0].name(),
        };
        let namespace = election["resourceNamespace"]
            .as_str()
            .unwrap_or("kube-system");
        let name = election["resourceName"].as_str().unwrap_or(name);
        (election["leaderElect"] != false).then(|| ObjectKey::new(namespace, name))
    }

    /// The path in `clientConnection.kubeconfig`.
    pub fn kubeconfig(&self) -> Option<&str> {
        let path = self.file.client_connection.as_ref()?["kubeconfig"].as_str();
        path.filter(|path| !path.is_empty())
    }

    fn framework(&self, profile: &ProfileFile) -> Result<Framework, String> {
        let managed = self
            .file
            .extenders
            .iter()
            .flat_map(|e| &e.managed_resources);
        let ignored: Vec<_> = managed
            .filter(|r| r.ignored_by_scheduler)
            .map(|r| &*r.name)
            .collect();
        let share = profile
            .percentage_of_nodes_to_score
            .or(self.file.percentage_of_nodes_to_score);
        let framework = plugins::framework(profile, &self.makers, &ignored)?;
        Ok(framework.with_percentage_of_nodes_to_score(share.unwrap_or(0).unsigned_abs()))
    }
}

/// Reads a value of a known form, and says which of its fields that form does not have.
fn read<T: DeserializeOwned + Serialize>(
    value: &Value,
    path: &str,
    wrong: &mut ValidationErrors,
) -> Result<T, String> {
    if value.is_null() {
        return serde_json::from_str("{}").map_err(|e| e.to_string());
    }
    let known = T::deserialize(value).map_err(|e| e.to_string())?;
    // What is known comes back
    let back = serde_json::to_value(&known).map_err(|e| e.to_string())?;
    unknown(value, &back, path, wrong);
    Ok(known)
}

fn unknown(value: &Value, known: &Value, path: &str, wrong: &mut ValidationErrors) {
    match (value, known) {
        (Value::Object(value), Value::Object(known)) => {
            for (key, inner) in value {
                let dot = if path.is_empty() { "" } else { "." };
                let path = format!("{path}{dot}{key}");
                match known.get(key) {
                    Some(known) => unknown(inner, known, &path, wrong),
                    None if inner.is_null() => {}
                    None => wrong.say(format!("strict decoding error: unknown field \"{path}\"")),
                }
            }
        }
        (Value::Array(value), Value::Array(known)) => {
            for (i, (inner, known)) in value.iter().zip(known).enumerate() {
                unknown(inner, known, &format!("{path}[{i}]"), wrong);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
