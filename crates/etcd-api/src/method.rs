//! The table of etcd's gRPC methods and their properties.

/// How many messages a call sends in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One request, one response.
    Unary,
    /// One request, a stream of responses.
    ServerStream,
    /// A stream in each direction.
    Bidi,
}

/// The side effect of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// None, so a retry is safe.
    Read,
    /// May change keys, leases, users, members or storage. This includes every `Txn` and `Alarm`.
    Write,
    /// Changes no data, but issues a token.
    Token,
}

/// How long a unary method may take to respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Latency {
    /// Up to etcd's request timeout.
    Normal,
    /// Minutes, depending on the size of the database.
    Long,
    /// Indefinitely: the call waits for another client.
    Blocking,
}

/// Passes the table to the macro `$apply`. Rows are grouped by service, and have the form
/// `variant "gRPC name" shape effect latency request => response [JSON routes under /v3/];`.
macro_rules! method_table {
    ($apply:ident) => {
        $apply! {
            Kv etcdserverpb "/etcdserverpb.KV/" {
                KvRange "Range" Unary Read Normal
                    RangeRequest => RangeResponse ["kv/range"];
                KvRangeStream "RangeStream" ServerStream Read Normal
                    RangeRequest => RangeStreamResponse [];
                KvPut "Put" Unary Write Normal
                    PutRequest => PutResponse ["kv/put"];
                KvDeleteRange "DeleteRange" Unary Write Normal
                    DeleteRangeRequest => DeleteRangeResponse ["kv/deleterange"];
                KvTxn "Txn" Unary Write Normal
                    TxnRequest => TxnResponse ["kv/txn"];
                KvCompact "Compact" Unary Write Long
                    CompactionRequest => CompactionResponse ["kv/compaction"];
            }
            Watch etcdserverpb "/etcdserverpb.Watch/" {
                Watch "Watch" Bidi Read Normal
                    WatchRequest => WatchResponse ["watch"];
            }
            Lease etcdserverpb "/etcdserverpb.Lease/" {
                LeaseGrant "LeaseGrant" Unary Write Normal
                    LeaseGrantRequest => LeaseGrantResponse ["lease/grant"];
                LeaseRevoke "LeaseRevoke" Unary Write Normal
                    LeaseRevokeRequest => LeaseRevokeResponse ["lease/revoke", "kv/lease/revoke"];
                LeaseKeepAlive "LeaseKeepAlive" Bidi Write Normal
                    LeaseKeepAliveRequest => LeaseKeepAliveResponse ["lease/keepalive"];
                LeaseTimeToLive "LeaseTimeToLive" Unary Read Normal
                    LeaseTimeToLiveRequest => LeaseTimeToLiveResponse ["lease/timetolive", "kv/lease/timetolive"];
                LeaseLeases "LeaseLeases" Unary Read Normal
                    LeaseLeasesRequest => LeaseLeasesResponse ["lease/leases", "kv/lease/leases"];
            }
            Cluster etcdserverpb "/etcdserverpb.Cluster/" {
                ClusterMemberAdd "MemberAdd" Unary Write Normal
                    MemberAddRequest => MemberAddResponse ["cluster/member/add"];
                ClusterMemberRemove "MemberRemove" Unary Write Normal
                    MemberRemoveRequest => MemberRemoveResponse ["cluster/member/remove"];
                ClusterMemberUpdate "MemberUpdate" Unary Write Normal
                    MemberUpdateRequest => MemberUpdateResponse ["cluster/member/update"];
                ClusterMemberList "MemberList" Unary Read Normal
                    MemberListRequest => MemberListResponse ["cluster/member/list"];
                ClusterMemberPromote "MemberPromote" Unary Write Long
                    MemberPromoteRequest => MemberPromoteResponse ["cluster/member/promote"];
            }
            Maintenance etcdserverpb "/etcdserverpb.Maintenance/" {
                MaintenanceAlarm "Alarm" Unary Write Normal
                    AlarmRequest => AlarmResponse ["maintenance/alarm"];
                MaintenanceStatus "Status" Unary Read Normal
                    StatusRequest => StatusResponse ["maintenance/status"];
                MaintenanceDefragment "Defragment" Unary Write Long
                    DefragmentRequest => DefragmentResponse ["maintenance/defragment"];
                MaintenanceHash "Hash" Unary Read Long
                    HashRequest => HashResponse ["maintenance/hash"];
                MaintenanceHashKv "HashKV" Unary Read Long
                    HashKvRequest => HashKvResponse ["maintenance/hashkv"];
                MaintenanceSnapshot "Snapshot" ServerStream Read Normal
                    SnapshotRequest => SnapshotResponse ["maintenance/snapshot"];
                MaintenanceMoveLeader "MoveLeader" Unary Write Long
                    MoveLeaderRequest => MoveLeaderResponse ["maintenance/transfer-leadership"];
                MaintenanceDowngrade "Downgrade" Unary Write Long
                    DowngradeRequest => DowngradeResponse ["maintenance/downgrade"];
            }
            Auth etcdserverpb "/etcdserverpb.Auth/" {
                AuthEnable "AuthEnable" Unary Write Normal
                    AuthEnableRequest => AuthEnableResponse ["auth/enable"];
                AuthDisable "AuthDisable" Unary Write Normal
                    AuthDisableRequest => AuthDisableResponse ["auth/disable"];
                AuthStatus "AuthStatus" Unary Read Normal
                    AuthStatusRequest => AuthStatusResponse ["auth/status"];
                AuthAuthenticate "Authenticate" Unary Token Normal
                    AuthenticateRequest => AuthenticateResponse ["auth/authenticate"];
                AuthUserAdd "UserAdd" Unary Write Normal
                    AuthUserAddRequest => AuthUserAddResponse ["auth/user/add"];
                AuthUserGet "UserGet" Unary Read Normal
                    AuthUserGetRequest => AuthUserGetResponse ["auth/user/get"];
                AuthUserList "UserList" Unary Read Normal
                    AuthUserListRequest => AuthUserListResponse ["auth/user/list"];
                AuthUserDelete "UserDelete" Unary Write Normal
                    AuthUserDeleteRequest => AuthUserDeleteResponse ["auth/user/delete"];
                AuthUserChangePassword "UserChangePassword" Unary Write Normal
                    AuthUserChangePasswordRequest => AuthUserChangePasswordResponse ["auth/user/changepw"];
                AuthUserGrantRole "UserGrantRole" Unary Write Normal
                    AuthUserGrantRoleRequest => AuthUserGrantRoleResponse ["auth/user/grant"];
                AuthUserRevokeRole "UserRevokeRole" Unary Write Normal
                    AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse ["auth/user/revoke"];
                AuthRoleAdd "RoleAdd" Unary Write Normal
                    AuthRoleAddRequest => AuthRoleAddResponse ["auth/role/add"];
                AuthRoleGet "RoleGet" Unary Read Normal
                    AuthRoleGetRequest => AuthRoleGetResponse ["auth/role/get"];
                AuthRoleList "RoleList" Unary Read Normal
                    AuthRoleListRequest => AuthRoleListResponse ["auth/role/list"];
                AuthRoleDelete "RoleDelete" Unary Write Normal
                    AuthRoleDeleteRequest => AuthRoleDeleteResponse ["auth/role/delete"];
                AuthRoleGrantPermission "RoleGrantPermission" Unary Write Normal
                    AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse ["auth/role/grant"];
                AuthRoleRevokePermission "RoleRevokePermission" Unary Write Normal
                    AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse ["auth/role/revoke"];
            }
            Lock v3lockpb "/v3lockpb.Lock/" {
                LockLock "Lock" Unary Write Blocking
                    LockRequest => LockResponse ["lock/lock"];
                LockUnlock "Unlock" Unary Write Normal
                    UnlockRequest => UnlockResponse ["lock/unlock"];
            }
            Election v3electionpb "/v3electionpb.Election/" {
                ElectionCampaign "Campaign" Unary Write Blocking
                    CampaignRequest => CampaignResponse ["election/campaign"];
                ElectionProclaim "Proclaim" Unary Write Normal
                    ProclaimRequest => ProclaimResponse ["election/proclaim"];
                ElectionLeader "Leader" Unary Read Normal
                    LeaderRequest => LeaderResponse ["election/leader"];
                ElectionObserve "Observe" ServerStream Read Normal
                    LeaderRequest => LeaderResponse ["election/observe"];
                ElectionResign "Resign" Unary Write Normal
                    ResignRequest => ResignResponse ["election/resign"];
            }
        }
    };
}
pub(crate) use method_table;

macro_rules! define_methods {
    ($($service:ident $package:ident $prefix:literal {$(
        $variant:ident $name:literal $shape:ident $effect:ident $latency:ident
        $request:ident => $response:ident [$($route:literal),*];
    )*})*) => {
        /// One of etcd's gRPC services.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Service {
            $(#[doc = concat!("`", $prefix, "`")] $service,)*
        }

        /// One of etcd's gRPC methods.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Method {
            $($(#[doc = concat!("`", $prefix, $name, "`")] $variant,)*)*
        }

        impl Method {
            /// All methods, in the order of their discriminants.
            pub const ALL: &[Self] = &[$($(Self::$variant,)*)*];

            /// Returns the gRPC path, `/package.Service/Method`.
            pub const fn path(self) -> &'static str {
                match self { $($(Self::$variant => concat!($prefix, $name),)*)* }
            }

            /// Returns the service that the method belongs to.
            pub const fn service(self) -> Service {
                match self { $($(Self::$variant => Service::$service,)*)* }
            }

            /// Returns whether the method is unary or streaming.
            pub const fn shape(self) -> Shape {
                match self { $($(Self::$variant => Shape::$shape,)*)* }
            }

            /// Returns the method's side effect.
            pub const fn effect(self) -> Effect {
                match self { $($(Self::$variant => Effect::$effect,)*)* }
            }

            /// Returns how long the response may take.
            pub const fn latency(self) -> Latency {
                match self { $($(Self::$variant => Latency::$latency,)*)* }
            }

            /// Looks up a gRPC path.
            pub fn from_path(path: &str) -> Option<Self> {
                match path {
                    $($(concat!($prefix, $name) => Some(Self::$variant),)*)*
                    _ => None,
                }
            }

            /// Looks up a JSON route of etcd 3.5.1 or later, such as `/v3/kv/range`.
            pub fn from_http_route(route: &str) -> Option<Self> {
                match route.strip_prefix("/v3/")? {
                    $($($($route => Some(Self::$variant),)*)*)*
                    _ => None,
                }
            }

            #[cfg(test)]
            fn message_names(self) -> [&'static str; 2] {
                match self { $($(Self::$variant => [stringify!($request), stringify!($response)],)*)* }
            }
        }
    };
}

method_table!(define_methods);

impl Method {
    /// Returns the name in metrics and traces, such as `etcdserverpb.KV/Put`.
    pub fn name(self) -> &'static str {
        &self.path()[1..]
    }

    /// Returns whether the effect is [`Effect::Write`].
    pub const fn is_write(self) -> bool {
        matches!(self.effect(), Effect::Write)
    }

    /// Returns whether a call with an unknown outcome may be sent again.
    pub const fn is_repeatable(self) -> bool {
        matches!(self.effect(), Effect::Read)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn table_matches_the_protos() {
        let bytes: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
        let short = |name: &str| name.rsplit('.').next().unwrap().to_lowercase();
        let mut count = 0;
        for file in FileDescriptorSet::decode(bytes).unwrap().file {
            for service in &file.service {
                for rpc in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), rpc.name());
                    let method = Method::from_path(&path).expect(&path);
                    assert_eq!(method.path(), path);
                    assert_eq!(rpc.client_streaming(), method.shape() == Shape::Bidi);
                    assert_eq!(rpc.server_streaming(), method.shape() != Shape::Unary);
                    let messages = [rpc.input_type(), rpc.output_type()];
                    assert_eq!(method.message_names().map(short), messages.map(short));
                    count += 1;
                }
            }
        }
        assert_eq!(count, Method::ALL.len());
    }

    #[test]
    fn only_methods_without_side_effects_are_repeatable() {
        let reads = "Range RangeStream Watch LeaseTimeToLive LeaseLeases MemberList Status Hash HashKV \
                     Snapshot AuthStatus UserGet UserList RoleGet RoleList Leader Observe";
        let repeatable = Method::ALL.iter().filter(|method| method.is_repeatable());
        let names: Vec<_> = repeatable
            .flat_map(|method| method.path().rsplit('/').next())
            .collect();
        assert_eq!(names.join(" "), reads);
    }
}
