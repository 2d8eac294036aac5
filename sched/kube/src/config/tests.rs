use super::*;
use serde_json::json;

fn parse(rest: &str) -> Result<Configuration, ValidationErrors> {
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    Configuration::parse(&format!("{head}{rest}"))
}

#[test]
fn a_file_with_five_mistakes_is_told_all_five() {
    let wrong = parse(
        "
profiles:
- schedulerName: a
  percentageOfNodesToScore: 200
  pluginConfig:
  - name: InterPodAffinity
    args: { hardPodAffinityWeight: 101 }
  - name: NodeResourcesFit
    args:
      scoringStrategy: { type: Emptiest, resources: [{ name: cpu, weight: 1 }] }
- schedulerName: a
  plugins: { score: { enable: [] } }
",
    )
    .unwrap_err();
    let wrong: Vec<_> = wrong.iter().collect();
    assert_eq!(
        wrong,
        [
            "strict decoding error: unknown field \"profiles[1].plugins.score.enable\"",
            "profiles[0].percentageOfNodesToScore: Invalid value: 200: not in valid range [0-100]",
            "profiles[0].pluginConfig[0].args.hardPodAffinityWeight: Invalid value: 101: not in valid range [0, 100]",
            "profiles[0].pluginConfig[1].args.scoringStrategy.type: Unsupported value: \"Emptiest\": supported values: \"LeastAllocated\", \"MostAllocated\", \"RequestedToCapacityRatio\"",
            "profiles[1].schedulerName: Duplicate value: \"profiles[0].schedulerName\"",
        ]
    );
}

#[test]
fn a_plugin_that_is_not_there_is_named() {
    let file = parse("profiles: [{ plugins: { filter: { enabled: [{ name: Mine }] } } }]").unwrap();
    let wrong = file.schedulers().unwrap_err().to_string();
    assert_eq!(
        wrong,
        "creating profile for scheduler name default-scheduler: initializing plugin \"Mine\": there is no such plugin"
    );
    let file = file.with_plugin("Mine", |args| {
        assert_eq!(args, &json!(null));
        Ok(Plugin::filter(luthier_sched::plugins::NodeName))
    });
    assert_eq!(file.schedulers().unwrap().len(), 1);
}

#[test]
fn another_format_is_refused() {
    let wrong = Configuration::parse("apiVersion: v1\nkind: Pod").unwrap_err();
    let text = "no kind \"Pod\" is registered for version \"v1\"";
    assert_eq!(wrong.to_string(), text);
}
