//! Parses kube-scheduler's configuration file: `KubeSchedulerConfiguration`, version
//! `kubescheduler.config.k8s.io/v1`.
//!
//! Sources: `pkg/scheduler/apis/config/v1/defaults.go` and
//! `pkg/scheduler/apis/config/validation/validation.go`.

mod errors;
mod plugins;
mod validation;

use crate::{
    DEFAULT_SCHEDULER, Profiles,
    config_file::{File, PluginRef, ProfileFile},
    extender::Extenders,
    profiles::Profile,
};
pub use errors::{ValidationErrorKind, ValidationErrors};
use luthier_apimachinery::duration;
use luthier_kube::ObjectKey;
use luthier_outbound::Proxies;
use luthier_sched::{FilterPlugin, Framework, ScorePlugin};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

/// A validated `KubeSchedulerConfiguration`: profiles, plugins, extenders and backoff.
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
///       args: { scoringStrategy: { type: MostAllocated, resources: [{ name: cpu }] } }
/// ")?;
/// let names: Vec<_> = configuration.schedulers()?.into_iter().map(|(name, _)| name).collect();
/// assert_eq!(names, ["default-scheduler", "packing"]);
///
/// let errors = Configuration::parse("
///   apiVersion: kubescheduler.config.k8s.io/v1
///   kind: KubeSchedulerConfiguration
///   percentageOfNodesToScore: 101
/// ").unwrap_err();
/// assert_eq!(
///     errors.to_string(),
///     "percentageOfNodesToScore: Invalid value: 101: not in valid range [0-100]",
/// );
/// # Ok::<(), luthier_sched_kube::ValidationErrors>(())
/// ```
///
/// # Caveats
/// `parallelism`, the profiling switches, the durations in `leaderElection` and the rate limits in
/// `clientConnection` are parsed but have no effect. Plugins can be configured at preFilter,
/// filter, postFilter, preScore and score. Scheduling gates, queue order and binding always use the
/// defaults.
#[derive(Clone)]
pub struct Configuration {
    file: File,
    factories: BTreeMap<String, PluginFactory>,
    proxies: Proxies,
}

type PluginFactory = Arc<dyn Fn(&Value) -> Result<Plugin, String> + Send + Sync>;

/// A plugin's implementations of the filter and score extension points.
///
/// # Examples
///
/// ```
/// use luthier_sched::plugins::TaintToleration;
/// use luthier_sched_kube::Plugin;
///
/// let plugin = Plugin::filter(TaintToleration::default()).and_score(TaintToleration::default());
/// assert!(plugin.filter.is_some() && plugin.score.is_some());
/// ```
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Plugin {
    /// The implementation of preFilter and filter.
    pub filter: Option<Box<dyn FilterPlugin>>,
    /// The implementation of preScore and score.
    pub score: Option<Box<dyn ScorePlugin>>,
}

impl Plugin {
    /// Creates a filter plugin.
    pub fn filter(plugin: impl FilterPlugin + 'static) -> Self {
        Self::default().and_filter(plugin)
    }

    /// Creates a score plugin.
    pub fn score(plugin: impl ScorePlugin + 'static) -> Self {
        Self::default().and_score(plugin)
    }

    /// Sets the filter implementation.
    pub fn and_filter(mut self, plugin: impl FilterPlugin + 'static) -> Self {
        self.filter = Some(Box::new(plugin));
        self
    }

    /// Sets the score implementation.
    pub fn and_score(mut self, plugin: impl ScorePlugin + 'static) -> Self {
        self.score = Some(Box::new(plugin));
        self
    }
}

impl fmt::Debug for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let factories: Vec<_> = self.factories.keys().collect();
        let mut out = f.debug_struct("Configuration");
        out.field("file", &self.file).field("plugins", &factories);
        out.finish()
    }
}

impl Default for Configuration {
    /// Returns kube-scheduler's default configuration, with the single profile `default-scheduler`.
    fn default() -> Self {
        let file = File {
            profiles: vec![ProfileFile::default()],
            ..File::default()
        };
        Self {
            file,
            factories: BTreeMap::new(),
            proxies: Proxies::default(),
        }
    }
}

/// Turns `2.0` into `2`, as Kubernetes does when it converts YAML to JSON.
fn whole_floats_to_integers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(whole_floats_to_integers),
        Value::Object(fields) => fields.values_mut().for_each(whole_floats_to_integers),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number.as_f64().filter(|n| *n == (*n as i64) as f64) {
                *value = (whole as i64).into();
            }
        }
        _ => {}
    }
}

impl Configuration {
    /// Parses and validates a configuration in YAML or JSON.
    ///
    /// # Errors
    /// All validation errors, if kube-scheduler would reject the configuration.
    pub fn parse(text: &str) -> Result<Self, ValidationErrors> {
        let mut errors = ValidationErrors::default();
        // Empty documents are skipped.
        match luthier_yaml::from_documents::<Value>(text) {
            Ok(documents) if documents.len() > 1 => {
                errors.push("expected one YAML document".to_owned());
            }
            Ok(mut documents) => {
                let mut value = documents.pop().unwrap_or_default();
                whole_floats_to_integers(&mut value);
                return Self::read(&value);
            }
            Err(e) => errors.push(e.to_string()),
        }
        Err(errors)
    }

    /// Decodes and validates a configuration from a JSON value.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn read(value: &Value) -> Result<Self, ValidationErrors> {
        let mut errors = ValidationErrors::default();
        let (version, kind) = (value["apiVersion"].as_str(), value["kind"].as_str());
        let kind = kind.unwrap_or_default();
        if version != Some(validation::VERSION) || kind != "KubeSchedulerConfiguration" {
            let version = version.unwrap_or_default();
            errors.push(format!(
                "no kind \"{kind}\" is registered for version \"{version}\""
            ));
            return Err(errors);
        }
        let mut file: File = match read(value, "", &mut errors) {
            Ok(file) => file,
            Err(detail) => {
                errors.push(detail);
                return Err(errors);
            }
        };
        if file.profiles.is_empty() {
            file.profiles.push(ProfileFile::default());
        }
        validation::validate(&file, &mut errors);
        if errors.is_empty() {
            Ok(Self {
                file,
                factories: BTreeMap::new(),
                proxies: Proxies::default(),
            })
        } else {
            Err(errors)
        }
    }

    /// Registers an out-of-tree plugin that profiles can enable by `name`.
    ///
    /// `make` receives the plugin's arguments from the profile. It is called again for each
    /// leadership term and after a panic, and must not fail on arguments that it once accepted.
    pub fn with_plugin(
        mut self,
        name: &str,
        make: impl Fn(&Value) -> Result<Plugin, String> + Send + Sync + 'static,
    ) -> Self {
        self.factories.insert(name.into(), Arc::new(make));
        self
    }

    /// Adds the plugin `name`, which [`with_plugin`](Self::with_plugin) registers, to the defaults.
    ///
    /// It then runs in every profile, last and with the weight 1. As with Kubernetes' own default
    /// plugins, a profile can give it another weight, or disable it by its name or by `*`.
    #[must_use]
    pub fn with_default_plugin(mut self, name: &str) -> Self {
        for profile in &mut self.file.profiles {
            let set = &mut profile.plugins.multi_point;
            if !set.disables(name) && set.enabled.iter().all(|plugin| plugin.name != name) {
                set.enabled.push(PluginRef {
                    name: name.to_owned(),
                    weight: None,
                });
            }
        }
        self
    }

    /// Builds the `schedulerName` and the framework of each profile, without extenders.
    ///
    /// # Errors
    /// If a profile names an unknown plugin, or enables a plugin at an extension point that it does
    /// not implement.
    pub fn schedulers(&self) -> Result<Vec<(String, Framework)>, ValidationErrors> {
        let mut errors = ValidationErrors::default();
        let mut all = vec![];
        for profile in &self.file.profiles {
            let name = profile.name();
            match self.framework(profile) {
                Ok(framework) => all.push((name.to_owned(), framework)),
                Err(detail) => errors.push(format!(
                    "creating profile for scheduler name {name}: {detail}"
                )),
            }
        }
        if errors.is_empty() {
            Ok(all)
        } else {
            Err(errors)
        }
    }

    /// Sets the HTTP proxies for extenders. By default no proxy is used.
    #[must_use]
    pub fn with_proxies(mut self, proxies: Proxies) -> Self {
        self.proxies = proxies;
        self
    }

    /// Builds the profiles for a [`Scheduling`](crate::Scheduling) loop. If extenders are
    /// configured, this must be called inside a tokio runtime.
    ///
    /// # Errors
    /// As [`schedulers`](Self::schedulers), and if an extender's URL, timeout or certificates are
    /// invalid.
    pub fn profiles(&self) -> Result<Profiles, ValidationErrors> {
        let mut errors = self.schedulers().err().unwrap_or_default();
        let extenders = Extenders::new(&self.file.extenders, &self.proxies)
            .map_err(|detail| errors.push(detail));
        let (Ok(extenders), true) = (extenders, errors.is_empty()) else {
            return Err(errors);
        };
        let seconds = |configured: Option<i64>, default| {
            configured.map_or(default, |s| {
                Duration::from_secs(s.unsigned_abs().min(u32::MAX.into()))
            })
        };
        let each = self.file.profiles.iter().map(|file| {
            let (all, own, extenders) = (self.clone(), file.clone(), extenders.clone());
            let mut profile = Profile::new(file.name(), move || {
                let (framework, extenders) = (all.framework(&own), extenders.clone());
                let framework = framework.expect("the plugins accepted these arguments before");
                framework.with_extender(move |pod| extenders.any_interested(pod))
            });
            let timeout = file.args("VolumeBinding")["bindTimeoutSeconds"].as_i64();
            profile.volume_timeout = seconds(timeout, profile.volume_timeout);
            let timeout = file.args("DynamicResources")["bindingTimeout"].as_str();
            if let Some(Ok(timeout)) = timeout.map(duration::parse) {
                profile.device_timeout = timeout.unsigned_abs();
            }
            profile
        });
        let mut profiles = Profiles::of(each.collect());
        profiles.extenders = extenders;
        let backoff = &mut profiles.backoff;
        backoff.initial = seconds(self.file.pod_initial_backoff_seconds, backoff.initial);
        backoff.max = seconds(self.file.pod_max_backoff_seconds, backoff.max);
        Ok(profiles)
    }

    /// Returns the Lease for leader election, or `None` with `leaderElect: false`.
    ///
    /// Unless `leaderElection` names one, the Lease is `kube-system/kube-scheduler`. If no profile
    /// is the `default-scheduler`, it is named after the first profile instead, so that a second
    /// scheduler does not compete with the cluster's own.
    pub fn lease(&self) -> Option<ObjectKey> {
        let election = self.file.leader_election.as_ref().unwrap_or(&Value::Null);
        let name = if self
            .file
            .profiles
            .iter()
            .any(|p| p.name() == DEFAULT_SCHEDULER)
        {
            "kube-scheduler"
        } else {
            self.file.profiles[0].name()
        };
        let namespace = election["resourceNamespace"]
            .as_str()
            .unwrap_or("kube-system");
        let name = election["resourceName"].as_str().unwrap_or(name);
        (election["leaderElect"] != false).then(|| ObjectKey::new(namespace, name))
    }

    /// Returns the path in `clientConnection.kubeconfig`.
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
        let framework = plugins::framework(profile, &self.factories, &ignored)?;
        Ok(framework.with_percentage_of_nodes_to_score(share.unwrap_or(0).unsigned_abs()))
    }
}

/// Decodes `value` strictly, adding an error for each field that `T` does not have.
fn read<T: DeserializeOwned + Serialize>(
    value: &Value,
    path: &str,
    errors: &mut ValidationErrors,
) -> Result<T, String> {
    if value.is_null() {
        return serde_json::from_str("{}").map_err(|e| e.to_string());
    }
    let known = T::deserialize(value).map_err(|e| e.to_string())?;
    // Only known fields survive the round trip.
    let back = serde_json::to_value(&known).map_err(|e| e.to_string())?;
    unknown(value, &back, path, errors);
    Ok(known)
}

fn unknown(value: &Value, known: &Value, path: &str, errors: &mut ValidationErrors) {
    match (value, known) {
        (Value::Object(value), Value::Object(known)) => {
            for (key, inner) in value {
                let dot = if path.is_empty() { "" } else { "." };
                let path = format!("{path}{dot}{key}");
                match known.get(key) {
                    Some(known) => unknown(inner, known, &path, errors),
                    None if inner.is_null() => {}
                    None => errors.push(format!("strict decoding error: unknown field \"{path}\"")),
                }
            }
        }
        (Value::Array(value), Value::Array(known)) => {
            for (i, (inner, known)) in value.iter().zip(known).enumerate() {
                unknown(inner, known, &format!("{path}[{i}]"), errors);
            }
        }
        _ => {}
    }
}

impl Default for Profiles {
    /// Returns the `default-scheduler` profile with kube-scheduler's default configuration.
    fn default() -> Self {
        let profiles = Configuration::default().profiles();
        profiles.expect("the default configuration is valid")
    }
}

#[cfg(test)]
mod tests;
