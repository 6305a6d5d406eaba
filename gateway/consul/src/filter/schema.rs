//! The fields that the objects of each endpoint have, and the check of an expression against them.
//!
//! Invariant: what [`bind`] returns has each value in its field's type and each pattern compiled.

use regex_lite::Regex;

use super::{
    FilterError,
    parse::{Comparison, Expression, Operator},
};

/// The kind of a field.
#[derive(Clone, Copy, Debug)]
pub enum Schema {
    /// Text.
    Text,
    /// A whole number.
    Number,
    /// true or false.
    Bool,
    /// A list.
    List(&'static Schema),
    /// A map with any keys.
    Map(&'static Schema),
    /// Named fields.
    Fields(&'static [(&'static str, Schema)]),
}

use Schema::{Fields, List, Map, Number, Text, Bool};

const TEXT_MAP: Schema = Map(&Text);
const TEXTS: Schema = List(&Text);
const WEIGHTS: Schema = Fields(&[("Passing", Number), ("Warning", Number)]);
const ADDRESSES: Schema = Map(&Fields(&[("Address", Text), ("Port", Number)]));
const CONNECT: Schema = Fields(&[("Native", Bool)]);
const EXPOSE: Schema = Fields(&[
    ("Checks", Bool),
    (
        "Paths",
        List(&Fields(&[
            ("ListenerPort", Number),
            ("LocalPathPort", Number),
            ("ParsedFromCheck", Bool),
            ("Path", Text),
            ("Protocol", Text),
        ])),
    ),
]);
const PROXY: Schema = Fields(&[
    ("DestinationServiceID", Text),
    ("DestinationServiceName", Text),
    ("Expose", EXPOSE),
    ("LocalServiceAddress", Text),
    ("LocalServicePort", Number),
    ("LocalServiceSocketPath", Text),
    ("MeshGateway", Fields(&[("Mode", Text)])),
    ("Mode", Text),
    (
        "TransparentProxy",
        Fields(&[("DialedDirectly", Bool), ("OutboundListenerPort", Number)]),
    ),
    (
        "Upstreams",
        List(&Fields(&[
            ("Datacenter", Text),
            ("DestinationName", Text),
            ("DestinationNamespace", Text),
            ("DestinationType", Text),
            ("LocalBindAddress", Text),
            ("LocalBindPort", Number),
            ("LocalBindSocketMode", Text),
            ("LocalBindSocketPath", Text),
            ("MeshGateway", Fields(&[("Mode", Text)])),
        ])),
    ),
]);

/// Of `/catalog/nodes`.
pub static NODE: Schema = NODE_FIELDS;
const NODE_FIELDS: Schema = Fields(&[
    ("Address", Text),
    ("Datacenter", Text),
    ("ID", Text),
    ("Meta", TEXT_MAP),
    ("Node", Text),
    ("Partition", Text),
    ("PeerName", Text),
    ("TaggedAddresses", TEXT_MAP),
]);

/// Of `/catalog/service`.
pub static SERVICE_NODE: Schema = Fields(&[
    ("Address", Text),
    ("Datacenter", Text),
    ("ID", Text),
    ("Node", Text),
    ("NodeMeta", TEXT_MAP),
    ("PeerName", Text),
    ("ServiceAddress", Text),
    ("ServiceConnect", CONNECT),
    ("ServiceEnableTagOverride", Bool),
    ("ServiceID", Text),
    ("ServiceKind", Text),
    ("ServiceMeta", TEXT_MAP),
    ("ServiceName", Text),
    ("ServicePort", Number),
    ("ServiceProxy", PROXY),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceTags", TEXTS),
    ("ServiceWeights", WEIGHTS),
    ("TaggedAddresses", TEXT_MAP),
]);

/// Of `/agent/services`, `/catalog/node`, `/catalog/node-services`.
pub static NODE_SERVICE: Schema = NODE_SERVICE_FIELDS;
const NODE_SERVICE_FIELDS: Schema = Fields(&[
    ("Address", Text),
    ("Connect", CONNECT),
    ("EnableTagOverride", Bool),
    ("ID", Text),
    ("Kind", Text),
    ("Meta", TEXT_MAP),
    ("PeerName", Text),
    ("Port", Number),
    ("Proxy", PROXY),
    ("Service", Text),
    ("SocketPath", Text),
    ("TaggedAddresses", ADDRESSES),
    ("Tags", TEXTS),
    ("Weights", WEIGHTS),
]);

/// Of `/health/node`, `/health/checks`, `/health/state`, `/agent/checks`.
pub static CHECK: Schema = CHECK_FIELDS;
const CHECK_FIELDS: Schema = Fields(&[
    ("CheckID", Text),
    ("Interval", Text),
    ("Name", Text),
    ("Node", Text),
    ("Notes", Text),
    ("Output", Text),
    ("PeerName", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", TEXTS),
    ("Status", Text),
    ("Timeout", Text),
    ("Type", Text),
]);

/// Of `/health/service`, `/health/connect`.
pub static HEALTH: Schema = Fields(&[
    ("Checks", List(&CHECK_FIELDS)),
    ("Node", NODE_FIELDS),
    ("Service", NODE_SERVICE_FIELDS),
]);

/// Of `/agent/members`.
pub static MEMBER: Schema = Fields(&[
    ("Addr", Text),
    ("DelegateCur", Number),
    ("DelegateMax", Number),
    ("DelegateMin", Number),
    ("Name", Text),
    ("Port", Number),
    ("ProtocolCur", Number),
    ("ProtocolMax", Number),
    ("ProtocolMin", Number),
    ("Status", Number),
    ("Tags", TEXT_MAP),
]);

/// A checked expression.
#[derive(Debug)]
pub(super) enum Bound {
    Or(Vec<Bound>),
    And(Vec<Bound>),
    Not(Box<Bound>),
    Test {
        path: Vec<String>,
        test: Test,
        /// The field is found by a key that a map may not have.
        keyed: bool,
        negated: bool,
    },
}

/// What is asked of a field.
#[derive(Debug)]
pub(super) enum Test {
    Text(String),
    Number(i64),
    Bool(bool),
    /// A list has the element, a map the key, a text the part.
    Contains(String),
    ContainsNumber(i64),
    Empty,
    Matches(Regex),
}

/// Checks an expression.
pub(super) fn bind(expression: Expression, schema: &'static Schema) -> Result<Bound, FilterError> {
    let all = |parts: Vec<Expression>| -> Result<Vec<Bound>, FilterError> {
        parts.into_iter().map(|part| bind(part, schema)).collect()
    };
    Ok(match expression {
        Expression::Or(parts) => Bound::Or(all(parts)?),
        Expression::And(parts) => Bound::And(all(parts)?),
        Expression::Not(inner) => Bound::Not(Box::new(bind(*inner, schema)?)),
        Expression::Compare(comparison) => compare(comparison, schema)?,
    })
}

fn compare(comparison: Comparison, schema: &'static Schema) -> Result<Bound, FilterError> {
    let Comparison {
        path,
        column,
        operator,
        value,
        negated,
    } = comparison;
    let (found, keyed) = field(&path, schema, false).ok_or_else(|| FilterError::Selector {
        column,
        problem: format!("Selector {:?} is not valid", path.join(".")),
    })?;
    let (value, value_column) = value.unwrap_or_default();
    let test = test(found, operator, &value).map_err(|problem| match problem {
        Unfit::Operator => FilterError::Selector {
            column,
            problem: format!(
                "Invalid match operator {:?} for selector {:?}",
                operator_name(operator, negated),
                path.join(".")
            ),
        },
        Unfit::Value(problem) => FilterError::Selector {
            column: value_column,
            problem,
        },
    })?;
    Ok(Bound::Test {
        path,
        test,
        keyed,
        negated,
    })
}

/// The field at `path`, and whether a map's key leads to it; what a list holds is found by the list's
/// own name.
fn field(path: &[String], schema: &'static Schema, keyed: bool) -> Option<(&'static Schema, bool)> {
    let Some((first, rest)) = path.split_first() else {
        return Some((schema, keyed));
    };
    match schema {
        Fields(fields) => {
            let (_, found) = fields.iter().find(|(name, _)| name == first)?;
            field(rest, found, keyed)
        }
        Map(values) => field(rest, values, true),
        List(elements @ (Fields(_) | Map(_))) => field(path, elements, keyed),
        List(_) | Text | Number | Bool => None,
    }
}

enum Unfit {
    Operator,
    Value(String),
}

fn test(schema: &Schema, operator: Operator, value: &str) -> Result<Test, Unfit> {
    let number = |value: &str| {
        value
            .parse::<i64>()
            .map_err(|_| Unfit::Value(format!("{value:?} is no whole number")))
    };
    match (operator, schema) {
        (Operator::Equal, Text) => Ok(Test::Text(value.to_owned())),
        (Operator::Equal, Number) => number(value).map(Test::Number),
        (Operator::Equal, Bool) => match value {
            "true" | "True" | "TRUE" | "t" | "T" | "1" => Ok(Test::Bool(true)),
            "false" | "False" | "FALSE" | "f" | "F" | "0" => Ok(Test::Bool(false)),
            other => Err(Unfit::Value(format!("{other:?} is neither true nor false"))),
        },
        (Operator::Contains, List(Number)) => number(value).map(Test::ContainsNumber),
        (Operator::Contains, Text | List(Text) | Map(_)) => Ok(Test::Contains(value.to_owned())),
        (Operator::Empty, Text | List(_) | Map(_)) => Ok(Test::Empty),
        (Operator::Matches, Text) => {
            crate::pattern::compile(value)
                .map(Test::Matches)
                .map_err(|error| {
                    Unfit::Value(format!("Failed to compile regular expression: {error}"))
                })
        }
        (Operator::Equal, List(_) | Map(_) | Fields(_))
        | (Operator::Contains, Number | Bool | Fields(_) | List(_))
        | (Operator::Empty, Number | Bool | Fields(_))
        | (Operator::Matches, Number | Bool | List(_) | Map(_) | Fields(_)) => {
            Err(Unfit::Operator)
        }
    }
}

fn operator_name(operator: Operator, negated: bool) -> &'static str {
    match (operator, negated) {
        (Operator::Equal, false) => "Equal",
        (Operator::Equal, true) => "Not Equal",
        (Operator::Contains, false) => "In",
        (Operator::Contains, true) => "Not In",
        (Operator::Empty, false) => "Is Empty",
        (Operator::Empty, true) => "Is Not Empty",
        (Operator::Matches, false) => "Matches",
        (Operator::Matches, true) => "Not Matches",
    }
}
