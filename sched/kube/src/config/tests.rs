use super::*;
use luthier_sched::{
    NodeFilter, NodeId, NodeInfo, PerNodeFilter, PodInfo, Reason, ReasonId, Resolution, Resources,
    Snapshot,
};
use serde_json::json;

fn parse(rest: &str) -> Result<Configuration, ValidationErrors> {
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    Configuration::parse(&format!("{head}{rest}"))
}

#[test]
fn whole_float_and_trailing_marker_are_accepted_but_a_fraction_is_not() {
    parse("percentageOfNodesToScore: 2.0\n---\n").unwrap();
    parse("percentageOfNodesToScore: 2.5\n").unwrap_err();
}

#[test]
fn parse_reports_all_five_validation_errors() {
    let errors = parse(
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
    let errors: Vec<_> = errors.iter().collect();
    assert_eq!(
        errors,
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
fn unknown_plugin_is_an_error_until_it_is_registered() {
    let file = parse("profiles: [{ plugins: { filter: { enabled: [{ name: Mine }] } } }]").unwrap();
    let errors = file.schedulers().unwrap_err().to_string();
    assert_eq!(
        errors,
        "creating profile for scheduler name default-scheduler: initializing plugin \"Mine\": the plugin is not registered"
    );
    let file = file.with_plugin("Mine", |args| {
        assert_eq!(args, &json!(null));
        Ok(Plugin::filter(luthier_sched::plugins::NodeName))
    });
    assert_eq!(file.schedulers().unwrap().len(), 1);
}

#[test]
fn parse_rejects_another_kind() {
    let errors = Configuration::parse("apiVersion: v1\nkind: Pod").unwrap_err();
    let text = "no kind \"Pod\" is registered for version \"v1\"";
    assert_eq!(errors.to_string(), text);
}

#[test]
fn device_timeouts_must_be_durations_in_range() {
    let errors = |args: &str| {
        let config = format!("{{ name: DynamicResources, args: {{ {args} }} }}");
        let parsed = parse(&format!("profiles:\n- pluginConfig: [{config}]"));
        parsed.err().map(|errors| errors.to_string())
    };
    for args in [
        "",
        "filterTimeout: 0s, bindingTimeout: 1s",
        "filterTimeout: 1m30s",
    ] {
        assert_eq!(errors(args), None, "{args}");
    }
    for (field, value, rule) in [
        ("filterTimeout", "-1ns", "must be zero or positive"),
        ("filterTimeout", "soon", "time: invalid duration \"soon\""),
        ("bindingTimeout", "999ms", "must be at least 1 second"),
        ("bindingTimeout", "-5s", "must be at least 1 second"),
    ] {
        let path = format!("profiles[0].pluginConfig[0].args.{field}");
        let expected = format!("{path}: Invalid value: \"{value}\": {rule}");
        assert_eq!(errors(&format!("{field}: \"{value}\"")), Some(expected));
    }
}

#[test]
fn default_plugin_runs_unless_a_profile_disables_it() {
    #[derive(Debug)]
    struct Nowhere;

    impl NodeFilter for Nowhere {
        type View<'a> = ();
        const REASONS: &'static [Reason] = &[Reason::fixed("refused", Resolution::None)];

        fn name(&self) -> &'static str {
            "Nowhere"
        }

        fn view<'a>(&self, _: &'a PodInfo, _: &'a Snapshot) {}

        fn fits((): &(), _: NodeId) -> Result<(), ReasonId> {
            Err(ReasonId(0))
        }
    }

    let mut cluster = Snapshot::default();
    cluster.set_node(NodeInfo::new("a").with_allocatable(Resources::new(1, 1)));

    for (plugins, runs) in [
        ("", true),
        (
            "multiPoint: { enabled: [{ name: Nowhere, weight: 2 }] }",
            true,
        ),
        ("filter: { enabled: [{ name: Nowhere }] }", true),
        ("multiPoint: { disabled: [{ name: Nowhere }] }", false),
        (
            "filter: { disabled: [{ name: Nowhere }] }, preFilter: { disabled: [{ name: Nowhere }] }",
            false,
        ),
        (
            "multiPoint: { disabled: [{ name: '*' }], enabled: [{ name: PrioritySort }, { name: DefaultBinder }] }",
            false,
        ),
    ] {
        let file = parse(&format!("profiles: [{{ plugins: {{ {plugins} }} }}]")).unwrap();
        let make = |_: &Value| Ok(Plugin::filter(PerNodeFilter::new(Nowhere)));
        let mut schedulers = file
            .with_plugin("Nowhere", make)
            .with_default_plugin("Nowhere")
            .schedulers()
            .unwrap();

        let feasible = schedulers[0].1.feasible(&PodInfo::new("web"), &cluster);
        assert_eq!(feasible.is_err(), runs, "{plugins}");
    }
}
