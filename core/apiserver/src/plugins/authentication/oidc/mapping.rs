//! The rules that turn the claims of a token into a user.
//!
//! Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc/oidc.go`.

use crate::{
    plugins::{
        access::file::{Fault, Result, Setting},
        authentication::{CREDENTIAL_ID_KEY, impersonation::is_valid_extra, jwt},
    },
    request::Identity,
};
use luthier_cel::{
    Budget, Declaration, Environment, Program, REQUEST_COST_BUDGET, Type, Value as Cel,
};
use luthier_object::tree::Tree;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) struct Mapping {
    name: Source,
    groups: Option<Source>,
    uid: Option<Source>,
    extra: BTreeMap<String, Expression>,
    /// Claims and the values that they must have.
    required: Vec<(String, String)>,
    claim_rules: Vec<Rule>,
    user_rules: Vec<Rule>,
}

enum Source {
    Claim { name: String, prefix: String },
    Expression(Box<Expression>),
}

struct Expression {
    text: String,
    program: Program,
}

struct Rule {
    expression: Expression,
    message: String,
}

impl Mapping {
    /// Reads and compiles the rules in an entry of `jwt`.
    pub(super) fn read(entry: &Setting<'_>) -> Result<Self, Fault> {
        let claims = Environment::new().with_variable(
            "claims",
            Declaration::of(Type::map(Type::String, Type::Any)),
        );
        let [name, groups, uid, extra] = entry
            .get("claimMappings")
            .fields(["username", "groups", "uid", "extra"])?;
        uid.only(&["claim", "expression"])?;
        let mut mapping = Self {
            name: Source::read(&name, &claims, true)?
                .ok_or_else(|| name.fault("needs a claim or an expression"))?,
            groups: Source::read(&groups, &claims, true)?,
            uid: Source::read(&uid, &claims, false)?,
            extra: read_extra(&extra, &claims)?,
            required: Vec::new(),
            claim_rules: Vec::new(),
            user_rules: read_user_rules(&entry.get("userValidationRules"))?,
        };
        for rule in entry.get("claimValidationRules").items()? {
            if rule.get("claim").exists() {
                let [claim, value] = rule.fields(["claim", "requiredValue"])?;
                mapping
                    .required
                    .push((claim.required_text()?.into(), value.text()?.into()));
            } else {
                mapping.claim_rules.push(Rule::read(&rule, &claims)?);
            }
        }
        name.require(
            !mapping.trusts_unverified_email(),
            "uses claims.email, so an expression must check claims.email_verified",
        )?;
        Ok(mapping)
    }

    fn trusts_unverified_email(&self) -> bool {
        let Source::Expression(name) = &self.name else {
            return false;
        };
        let mut all = self
            .claim_rules
            .iter()
            .map(|rule| &rule.expression)
            .chain(self.extra.values())
            .chain([&**name]);
        name.program.selects("claims", "email")
            && !all.any(|one| one.program.selects("claims", "email_verified"))
    }

    /// Returns the user of a verified token, or the rule that rejects it.
    pub(super) fn user(&self, claims: &Value) -> Result<Identity> {
        if let Some((name, value)) = self
            .required
            .iter()
            .find(|(name, value)| claims[name] != **value)
        {
            return Err(format!("the claim {name:?} must be {value:?}"));
        }
        if matches!(&self.name, Source::Claim { name, .. } if name == "email")
            && claims
                .get("email_verified")
                .is_some_and(|verified| verified != true)
        {
            return Err("email not verified".into());
        }
        let tree = tree_of(&with_doubles(claims.clone()))?;
        self.claim_rules
            .iter()
            .try_for_each(|rule| rule.check(&tree))?;

        let mut user = Identity {
            name: self.name.text(claims, &tree)?,
            ..Identity::default()
        };
        if user.name.is_empty() {
            return Err("the user name is empty".into());
        }
        if let Some(groups) = &self.groups {
            user.groups = groups.texts(claims, &tree)?;
        }
        if let Some(uid) = &self.uid {
            user.uid = uid.text(claims, &tree)?;
        }
        for (key, expression) in &self.extra {
            user.extra.insert(key.clone(), expression.texts(&tree)?);
        }
        user.extra.retain(|_, values| !values.is_empty());
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra
                .insert(CREDENTIAL_ID_KEY.into(), vec![format!("JTI={id}")]);
        }

        let Identity {
            name,
            uid,
            groups,
            extra,
            ..
        } = &user;
        let tree =
            tree_of(&json!({"username": name, "uid": uid, "groups": groups, "extra": extra}))?;
        self.user_rules
            .iter()
            .try_for_each(|rule| rule.check(&tree))?;
        Ok(user)
    }
}

/// Makes every number a `double` in CEL, as Go's JSON decoder does for Kubernetes
/// (`newClaimsValue` in `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc/oidc.go`).
fn with_doubles(mut claims: Value) -> Value {
    let mut pending = vec![&mut claims];
    while let Some(value) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.values_mut()),
            Value::Number(_) => *value = value.as_f64().into(),
            _ => {}
        }
    }
    claims
}

fn tree_of(value: &Value) -> Result<Tree> {
    Tree::from_serialize(value).map_err(|error| error.to_string())
}

fn read_extra(
    list: &Setting<'_>,
    claims: &Environment,
) -> Result<BTreeMap<String, Expression>, Fault> {
    let mut all = BTreeMap::new();
    for item in list.items()? {
        let [key, value] = item.fields(["key", "valueExpression"])?;
        let text = key.text()?;
        key.require(
            is_valid_extra(text, &[]),
            "must be a lowercase path such as example.com/name",
        )?;
        let domain = format!(".{}", text.split('/').next().unwrap_or_default());
        key.require(
            !domain.ends_with(".k8s.io") && !domain.ends_with(".kubernetes.io"),
            "is in a domain that Kubernetes reserves",
        )?;
        let earlier = all.insert(text.to_owned(), Expression::read(&value, claims)?);
        key.require(earlier.is_none(), "is used twice")?;
    }
    Ok(all)
}

fn read_user_rules(list: &Setting<'_>) -> Result<Vec<Rule>, Fault> {
    let texts = Type::list(Type::String);
    let fields = [
        ("username", Type::String),
        ("uid", Type::String),
        ("groups", texts.clone()),
        ("extra", Type::map(Type::String, texts)),
    ];
    let user = Environment::new()
        .with_variable("user", Declaration::object("kubernetes.UserInfo", &fields));
    list.items()?
        .iter()
        .map(|rule| Rule::read(rule, &user))
        .collect()
}

impl Source {
    fn read(
        setting: &Setting<'_>,
        claims: &Environment,
        needs_prefix: bool,
    ) -> Result<Option<Self>, Fault> {
        let [claim, prefix, expression] = setting.fields(["claim", "prefix", "expression"])?;
        match (claim.text()?, expression.text()?) {
            ("", "") => Ok(None),
            (name, "") => {
                prefix.require(
                    prefix.exists() || !needs_prefix,
                    "is required with a claim; it may be \"\"",
                )?;
                Ok(Some(Self::Claim {
                    name: name.into(),
                    prefix: prefix.text()?.into(),
                }))
            }
            ("", _) if !prefix.exists() => Ok(Some(Self::Expression(
                Expression::read(&expression, claims)?.into(),
            ))),
            _ => Err(expression.fault("cannot be combined with a claim or a prefix")),
        }
    }

    fn text(&self, claims: &Value, tree: &Tree) -> Result<String> {
        match self {
            Self::Claim { name, prefix } => {
                let text = claims[name]
                    .as_str()
                    .ok_or_else(|| format!("the claim {name:?} must be a string"))?;
                Ok(format!("{prefix}{text}"))
            }
            Self::Expression(expression) => expression.text_of(&expression.evaluate(tree)?),
        }
    }

    fn texts(&self, claims: &Value, tree: &Tree) -> Result<Vec<String>> {
        match self {
            Self::Claim { name, .. }
                if claims.get(name).is_none() && claims["_claim_names"].get(name).is_some() =>
            {
                Err(format!(
                    "the claim {name:?} is distributed, which is not supported"
                ))
            }
            Self::Claim { name, prefix } => {
                let all = jwt::strings(&claims[name]).ok_or_else(|| {
                    format!("the claim {name:?} must be a string or a list of strings")
                })?;
                Ok(all.iter().map(|text| format!("{prefix}{text}")).collect())
            }
            Self::Expression(expression) => expression.texts(tree),
        }
    }
}

impl Expression {
    fn read(setting: &Setting<'_>, environment: &Environment) -> Result<Self, Fault> {
        let text = setting.required_text()?;
        let program = environment
            .compile(text)
            .map_err(|why| setting.fault(format!("compilation failed: {why}")))?;
        Ok(Self {
            text: text.to_owned(),
            program,
        })
    }

    fn evaluate<'a>(&'a self, variable: &'a Tree) -> Result<Cel<'a>> {
        let value = self.program.evaluate(
            &[Cel::json(variable, variable.root())],
            &mut Budget::new(REQUEST_COST_BUDGET),
        );
        value.map_err(|why| format!("the expression '{}' failed: {why}", self.text))
    }

    fn text_of(&self, value: &Cel<'_>) -> Result<String> {
        let text = value.as_str().map(str::to_owned);
        text.ok_or_else(|| {
            format!(
                "the expression '{}' returned {}; expected a string",
                self.text,
                value.type_name()
            )
        })
    }

    /// Evaluates to null, a string or a list of strings, and leaves out the empty ones.
    fn texts(&self, variable: &Tree) -> Result<Vec<String>> {
        let value = self.evaluate(variable)?;
        let items = value
            .to_list()
            .unwrap_or_else(|| Vec::from_iter((!value.is_null()).then(|| value.clone())));
        items
            .iter()
            .filter(|item| item.as_str() != Some(""))
            .map(|item| self.text_of(item))
            .collect()
    }
}

impl Rule {
    fn read(setting: &Setting<'_>, environment: &Environment) -> Result<Self, Fault> {
        let [text, message] = setting.fields(["expression", "message"])?;
        let expression = Expression::read(&text, environment)?;
        text.require(
            *expression.program.result_type() == Type::Bool,
            "must evaluate to bool",
        )?;
        Ok(Self {
            expression,
            message: message.text()?.to_owned(),
        })
    }

    fn check(&self, variable: &Tree) -> Result<()> {
        match self.expression.evaluate(variable)?.as_bool() {
            Some(true) => Ok(()),
            _ => Err(format!(
                "the rule '{}' is not met: {}",
                self.expression.text, self.message
            )),
        }
    }
}
