//! The fields that a filter can select, for each endpoint.

use serde_json::Value;

/// The kind of a field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Schema {
    Text,
    Number,
    Bool,
    List(&'static Schema),
    Map(&'static Schema),
    Fields(&'static [(&'static str, Schema)]),
}

use Schema::{Bool, Fields, List, Map, Number, Text};

impl Schema {
    /// Returns the type of the field at `path`, and the default to use if an object omits the field.
    /// The default for a missing map key is null, which never compares equal to a value.
    pub(super) fn field(&self, path: &[String]) -> Option<(Self, Value)> {
        match (path, self) {
            ([], Text) => Some((Text, "".into())),
            ([], Number) => Some((Number, 0.into())),
            ([], Bool) => Some((Bool, false.into())),
            ([], _) => Some((*self, Value::Null)),
            ([first, rest @ ..], Fields(fields)) => {
                fields.iter().find(|(name, _)| name == first)?.1.field(rest)
            }
            ([_, rest @ ..], Map(values)) => Some((values.field(rest)?.0, Value::Null)),
            (_, List(items)) => items.field(path),
            (_, Text | Number | Bool) => None,
        }
    }
}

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

/// For `/catalog/nodes`.
pub(crate) const NODE: Schema = Fields(&[
    ("Address", Text),
    ("Datacenter", Text),
    ("ID", Text),
    ("Meta", TEXT_MAP),
    ("Node", Text),
    ("Partition", Text),
    ("PeerName", Text),
    ("TaggedAddresses", TEXT_MAP),
]);

/// For `/catalog/service`.
pub(crate) const SERVICE_NODE: Schema = Fields(&[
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

/// For `/agent/services`, `/catalog/node`, `/catalog/node-services`.
pub(crate) const NODE_SERVICE: Schema = Fields(&[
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

/// For `/health/node`, `/health/checks`, `/health/state`, `/agent/checks`.
pub(crate) const CHECK: Schema = Fields(&[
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

/// For `/health/service`, `/health/connect`.
pub(crate) const HEALTH: Schema = Fields(&[
    ("Checks", List(&CHECK)),
    ("Node", NODE),
    ("Service", NODE_SERVICE),
]);

/// For `/agent/members`.
pub(crate) const MEMBER: Schema = Fields(&[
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
