//! The messages of ZooKeeper's client protocol. Names follow ZooKeeper's documentation.
#![allow(missing_docs)]

use bytes::Bytes;

use crate::jute::{Decode, Encode, Malformed, decode, records, tagged};

/// Maximum size of a reply. Only child lists and multi-reads can reach it.
pub const REPLY_BYTES_MAX: usize = 32 << 20;

/// The xid of a watch event.
pub const EVENT_XID: i32 = -1;

/// Matches every version of a node.
pub const ANY_VERSION: i32 = -1;

/// The error codes that a gateway returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    RuntimeInconsistency = -2,
    ConnectionLoss = -4,
    Marshalling = -5,
    Unimplemented = -6,
    BadArguments = -8,
    NoNode = -101,
    NoAuth = -102,
    BadVersion = -103,
    NoChildrenForEphemerals = -108,
    NodeExists = -110,
    NotEmpty = -111,
    SessionExpired = -112,
    InvalidAcl = -114,
    AuthFailed = -115,
    SessionMoved = -118,
    NotReadOnly = -119,
    NoWatcher = -121,
    ReconfigDisabled = -123,
    SaslRequired = -124,
    QuotaExceeded = -125,
    Throttled = -127,
}

/// The encoded body of a reply, or its error code.
pub(crate) type Reply = Result<Bytes, Error>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

records! {
    /// Newer clients append a `read_only` flag. The response has one only if the request does.
    #[derive(Default)]
    pub struct ConnectRequest {
        protocol_version: i32,
        last_zxid: i64,
        timeout_ms: i32,
        session: i64,
        password: Bytes,
    }

    /// A timeout of zero means that the session has expired.
    pub struct ConnectResponse {
        protocol_version: i32,
        timeout_ms: i32,
        session: i64,
        password: Bytes,
    }

    pub struct ReplyHeader {
        xid: i32,
        zxid: i64,
        error: i32,
    }

    pub struct MultiHeader {
        opcode: i32,
        done: bool,
        error: i32,
    }

    #[derive(Copy, Default)]
    pub struct Stat {
        czxid: i64,
        mzxid: i64,
        ctime: i64,
        mtime: i64,
        version: i32,
        cversion: i32,
        aversion: i32,
        ephemeral_owner: i64,
        data_length: i32,
        num_children: i32,
        pzxid: i64,
    }

    pub struct Identity {
        scheme: String,
        id: String,
    }

    pub struct Acl {
        permissions: i32,
        identity: Identity,
    }

    pub struct NewNode {
        path: String,
        data: Option<Bytes>,
        acl: Vec<Acl>,
        flags: i32,
    }

    /// The one-time watches that a client registers again after it reconnects.
    #[derive(Default)]
    pub struct WatchLists {
        last_zxid: i64,
        data: Vec<String>,
        exists: Vec<String>,
        children: Vec<String>,
    }
}

tagged! {
    /// A request, tagged with its opcode.
    pub enum ClientRequest {
        Create { node: NewNode } = 1,
        Delete { path: String, version: i32 } = 2,
        Exists { path: String, watch: bool } = 3,
        GetData { path: String, watch: bool } = 4,
        SetData { path: String, data: Option<Bytes>, version: i32 } = 5,
        GetAcl { path: String } = 6,
        SetAcl { path: String, acl: Vec<Acl>, version: i32 } = 7,
        GetChildren { path: String, watch: bool } = 8,
        Sync { path: String } = 9,
        Ping = 11,
        GetChildren2 { path: String, watch: bool } = 12,
        Check { path: String, version: i32 } = 13,
        Multi { operations: Operations } = 14,
        Create2 { node: NewNode } = 15,
        Reconfig = 16,
        CheckWatches { path: String, kind: i32 } = 17,
        RemoveWatches { path: String, kind: i32 } = 18,
        CreateContainer { node: NewNode } = 19,
        CreateTtl { node: NewNode, ttl_ms: i64 } = 21,
        MultiRead { operations: Operations } = 22,
        Auth { kind: i32, scheme: String, credentials: Bytes } = 100,
        SetWatches { lists: WatchLists } = 101,
        Sasl { token: Bytes } = 102,
        GetEphemerals { prefix: String } = 103,
        GetAllChildrenNumber { path: String } = 104,
        SetWatches2 { lists: WatchLists, persistent: Vec<String>, recursive: Vec<String> } = 105,
        AddWatch { path: String, mode: i32 } = 106,
        WhoAmI = 107,
        CloseSession = -11,
        /// Meridian's extension for imports: writes a node with a given stat. Superuser only.
        Import { node: NewNode, stat: Stat } = 0x4d45_0001,
        /// Meridian's extension for imports: returns the maximum size of a request.
        GetRequestLimit = 0x4d45_0002,
    }
}

impl ClientRequest {
    pub(crate) fn creates_ephemeral(&self) -> bool {
        match self {
            Self::Create { node } | Self::Create2 { node } | Self::CreateContainer { node } => {
                matches!(node.flags, 1 | 3)
            }
            Self::Multi { operations } => operations.0.iter().any(Self::creates_ephemeral),
            _ => false,
        }
    }

    /// Returns the path and the data of an operation that sets data.
    pub(crate) fn data_mut(&mut self) -> Option<(&str, &mut Option<Bytes>)> {
        match self {
            Self::Create { node }
            | Self::Create2 { node }
            | Self::CreateContainer { node }
            | Self::CreateTtl { node, .. }
            | Self::Import { node, .. } => Some((&node.path, &mut node.data)),
            Self::SetData { path, data, .. } => Some((path, data)),
            _ => None,
        }
    }

    /// Returns whether the request can change nodes.
    pub fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Create { .. }
                | Self::Create2 { .. }
                | Self::CreateContainer { .. }
                | Self::CreateTtl { .. }
                | Self::Delete { .. }
                | Self::SetData { .. }
                | Self::SetAcl { .. }
                | Self::Multi { .. }
                | Self::Check { .. }
                | Self::Import { .. }
        )
    }
}

/// The operations of a multi or a multi-read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operations(pub Vec<ClientRequest>);

impl Encode for Operations {
    fn encode(&self, out: &mut Vec<u8>) {
        for operation in &self.0 {
            MultiHeader::new(operation.tag(), -1).encode(out);
            operation.encode_fields(out);
        }
        MultiHeader::END.encode(out);
    }
}

impl Decode for Operations {
    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        // A nested multi is not allowed, which bounds the recursion.
        const OPCODES: [i32; 11] = [1, 2, 4, 5, 7, 8, 13, 15, 19, 21, 0x4d45_0001];
        let mut operations = Vec::new();
        while let MultiHeader {
            opcode,
            done: false,
            ..
        } = decode(input)?
        {
            if !OPCODES.contains(&opcode) {
                return Err(Malformed);
            }
            operations.extend(ClientRequest::decode_fields(opcode, input)?);
        }
        Ok(Self(operations))
    }
}

impl MultiHeader {
    pub(crate) const END: Self = Self {
        opcode: -1,
        done: true,
        error: -1,
    };

    pub(crate) fn new(opcode: i32, error: i32) -> Self {
        Self {
            opcode,
            done: false,
            error,
        }
    }

    /// Returns the result of an operation that failed or was rolled back.
    pub(crate) fn failure(error: i32) -> impl Encode {
        (Self::new(-1, error), error)
    }
}

impl Identity {
    pub fn new(scheme: &str, id: impl Into<String>) -> Self {
        Self {
            scheme: scheme.to_owned(),
            id: id.into(),
        }
    }
}

impl Acl {
    pub const READ: i32 = 1;
    pub const WRITE: i32 = 2;
    pub const CREATE: i32 = 4;
    pub const DELETE: i32 = 8;
    pub const ADMIN: i32 = 16;
    pub const ALL: i32 = 31;

    /// Returns an ACL that grants `permissions` to everyone.
    pub fn world(permissions: i32) -> Vec<Self> {
        vec![Self {
            permissions,
            identity: Identity::new("world", "anyone"),
        }]
    }
}
