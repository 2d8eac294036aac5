//! Images with odd configurations, manifests and indexes.

use super::{
    case::{
        Case,
        Expected::{self, Group, Refused, Same, Tree},
    },
    layers::sample,
    tar_writer::{Dialect, archive, file},
};

/// The members of a configuration's `config`.
const EXECUTION: &[(&[u8], Expected)] = &[
    (br#""Entrypoint":[""],"Cmd":["/bin/hold","a"]"#, Same),
    (br#""Entrypoint":[null],"Cmd":["/bin/hold"]"#, Same),
    (br#""Entrypoint":[],"Cmd":["hold","",null]"#, Same),
    (br#""Entrypoint":["/bin/hold","a"],"Cmd":[""]"#, Same),
    (
        br#""Entrypoint":["/bin/hold"],"Cmd":null,"Env":null,"User":null,"Volumes":null"#,
        Same,
    ),
    (
        br#""ENTRYPOINT":["/bin/hold"],"cmd":["lower"],"workingdir":"/etc""#,
        Same,
    ),
    (br#""Cmd":["/bin/false"],"CMD":["/bin/hold","last"]"#, Same),
    (
        br#""Entrypoint":["/bin/false"],"Entrypoint":null,"Cmd":["/bin/hold"]"#,
        Same,
    ),
    (
        br#""Cmd":["/bin/hold","\ud800","\ud83d\ude00"],"U\u017fer":"web","User":null"#,
        Same,
    ),
    (b"\"Cmd\":[\"/bin/hold\",\"\xe2\x82 \xff\"]", Same),
    (
        br#""Cmd":["/bin/hold"],"Memory":1e999,"Healthcheck":{"Test":7},"OnBuild":{}"#,
        Same,
    ),
    (
        br#""Cmd":["/bin/hold"],"Env":["A=1","B","A=2=3","C=","","HOME=/h"]"#,
        Same,
    ),
    (
        br#""Cmd":["hold"],"Env":["PATH=/nowhere:/bin"],"Labels":{"a":null}"#,
        Same,
    ),
    (br#""Cmd":["./hold"],"WorkingDir":"/etc/../bin/""#, Same),
    (
        br#""Cmd":["/bin/hold"],"WorkingDir":"/new/dir","User":"web""#,
        Same,
    ),
    (br#""Cmd":["/bin/hold"],"WorkingDir":"relative""#, Refused),
    (
        br#""Cmd":["/bin/hold"],"WorkingDir":"/etc/passwd""#,
        Refused,
    ),
    (br#""Cmd":["/bin/hold"],"Env":["=value"]"#, Refused),
    (br#""Cmd":["/bin/hold"],"Env":["A=\u0000"]"#, Refused),
    (br#""Cmd":["/bin/hold"],"Env":{"A":"1"}"#, Refused),
    (br#""Cmd":["/bin/hold"],"Labels":{"a":1}"#, Refused),
    (br#""Cmd":["/bin/hold"],"User":33"#, Refused),
    (br#""Cmd":["/bin/hold"],"Volumes":["/data"]"#, Refused),
    (br#""Cmd":"/bin/hold""#, Refused),
    (br#""Entrypoint":["",""],"Cmd":["/bin/hold"]"#, Refused),
    (br#""Entrypoint":[""]"#, Refused),
];

const USERS: &[(&str, Expected)] = &[
    ("web", Same),
    ("33", Same),
    ("alias", Same),
    ("padded", Same),
    ("short", Same),
    ("web:logs", Group(50)),
    ("web:", Same),
    (":50", Group(50)),
    ("1000", Same),
    ("+033:0777", Group(777)),
    ("+033:www", Same),
    ("ghost", Refused),
    ("-1", Refused),
];

/// The members of `Volumes`, for an image with the sample tree.
const VOLUMES: &[(&str, Expected)] = &[
    (r#""/t":{}"#, Same),
    (r#""/t/d/":null,"/absent/below":{"a":1}"#, Same),
    (r#""/t/link":{}"#, Same),
    (r#""/t":{},"/t/d":{}"#, Same),
    (r#""/etc":{}"#, Same),
    (r#""/t/z":{}"#, Refused),
];

/// The members of a configuration, before `rootfs` and a `config` with the command.
const CONFIGURATIONS: &[(&str, Expected)] = &[
    (
        r#""os":null,"architecture":"$ARCH","variant":null,"history":null,"created":null"#,
        Same,
    ),
    (
        r#""OS":"linux","Architecture":"$ARCH","Config":{"User":"web"}"#,
        Same,
    ),
    (
        r#""os":"windows","os":"linux","architecture":"$ARCH","config":null"#,
        Same,
    ),
    (
        r#""architecture":"$ARCH","created":"2020-01-02T03:04:05.123456789012+01:00""#,
        Same,
    ),
    (
        r#""os":"linux","architecture":"$ARCH","history":[null,{}],"container_config":[]"#,
        Same,
    ),
    (
        r#""os":"linux","architecture":"$ARCH","created":"yesterday""#,
        Refused,
    ),
    (
        r#""os":"linux","architecture":"$ARCH","history":{}"#,
        Refused,
    ),
    (r#""os":7,"architecture":"$ARCH""#, Refused),
    (r#""os":"linux","architecture":"$ARCH","#, Refused),
];

const MANIFESTS: &[(&str, Expected)] = &[
    (r#"{"config":$CONFIG,"layers":$LAYERS}"#, Same),
    (
        r#" {"SchemaVersion":2,"CONFIG":$CONFIG,"Layers":$LAYERS,"annotations":{"a":null}} "#,
        Same,
    ),
    (
        r#"{"schemaVersion":null,"mediaType":null,"config":$CONFIG,"layers":$LAYERS}"#,
        Same,
    ),
    (
        r#"{"schemaVersion":2,"layers":[],"config":$CONFIG,"config":{},"layers":$LAYERS}"#,
        Same,
    ),
    (
        r#"{"schemaVersion":2,"manifests":[],"config":$CONFIG,"layers":$LAYERS}"#,
        Refused,
    ),
    (
        r#"{"schemaVersion":"2","config":$CONFIG,"layers":$LAYERS}"#,
        Refused,
    ),
    (
        r#"{"schemaVersion":2,"config":$CONFIG,"layers":$LAYERS} trailing"#,
        Refused,
    ),
    (
        r#"{"manifests":null,"config":$CONFIG,"layers":$LAYERS}"#,
        Tree(&[]),
    ),
    (
        "\u{feff}{\"schemaVersion\":2,\"config\":$CONFIG,\"layers\":$LAYERS}",
        Refused,
    ),
];

const PLAIN_INDEX: &str =
    r#"{"manifests":[{$MANIFEST,"platform":{"os":"linux","architecture":"$ARCH"}}]}"#;
const INDEXES: &[(&str, Expected)] = &[
    (
        r#"{"Manifests":[{$MANIFEST,"Platform":{"OS":"Linux","Architecture":"$ARCH","variant":null}}]}"#,
        Same,
    ),
    (
        r#"{"manifests":[{$MANIFEST,"platform":{"os":null,"architecture":"$ARCH"}}]}"#,
        Same,
    ),
    (
        r#"{"manifests":[{$MANIFEST,"platform":null,"annotations":null,"urls":null}]}"#,
        Same,
    ),
    (
        r#"{"manifests":[{$MANIFEST,"platform":{"os":"linux","architecture":"mips"}}]}"#,
        Refused,
    ),
    (r#"{"manifests":[]}"#, Refused),
];

pub(super) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let running =
        |members: &str| Case::new(members).running(format!(r#""Cmd":["/bin/hold"],{members}"#));

    for (members, expected) in EXECUTION {
        cases.push(
            Case::new(String::from_utf8_lossy(members))
                .running(members)
                .expect(*expected),
        );
    }
    for (user, expected) in USERS {
        cases.push(running(&format!(r#""User":"{user}""#)).expect(*expected));
    }
    for (paths, expected) in VOLUMES {
        let upper = [
            file("t/.wh.pipe", ""),
            file("t/d/new", "new").with("SCHILY.xattr.user.a", "b"),
        ];
        let case =
            running(&format!(r#""Volumes":{{{paths}}}"#)).layer(archive(Dialect::Gnu, &sample()));
        cases.push(case.layer(archive(Dialect::Gnu, &upper)).expect(*expected));
    }
    for (members, expected) in CONFIGURATIONS {
        cases.push(configured(members).expect(*expected));
    }
    for (manifest, expected) in MANIFESTS {
        cases.push(Case {
            manifest,
            ..Case::new(*manifest).expect(*expected)
        });
    }
    for (index, expected) in INDEXES {
        cases.push(Case {
            index: Some(index),
            ..Case::new(*index).expect(*expected)
        });
    }

    let cross_built = configured(r#""os":"linux","architecture":"s390x""#);
    cases.push(Case {
        index: Some(PLAIN_INDEX),
        ..cross_built
    });
    cases
}

fn configured(members: &str) -> Case {
    let config = format!(r#"{{{members},$ROOTFS,"config":{{"Cmd":["/bin/hold"]}}}}"#);
    Case {
        config: config.into(),
        ..Case::new(members)
    }
}
