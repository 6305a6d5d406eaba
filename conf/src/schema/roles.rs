//! What a node does and by which way it comes to the home, as a choice that cannot be wrong.
//!
//! In the file the choice is made by which tables are there; `effective` writes those tables.

use serde::{Serialize, Serializer};

use super::{Admin, Cluster, Conf, Gateway, Hub, Link, Log, Mirror, Move, Node, Uplink};

/// What a node does. It goes straight to the home or through hubs, never both; a hub goes straight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Roles {
    /// A node that goes straight to the home: `[home]` with `[gateway]`, `[mirror]` or both.
    Direct {
        /// The cluster that accepts writes.
        home: Cluster,
        /// What it does with what it gets there.
        duty: Duty,
    },
    /// A hub beside the home: `[home]`, `[hub]`, `[link]`, `[gateway]` if it has a door too, and `[move]`
    /// if its region is a site among others.
    Hub {
        /// The cluster that accepts writes.
        home: Cluster,
        /// The hub role.
        hub: Hub,
        /// Its end of all links.
        link: Link,
        /// The gateway role, should this node have it too.
        gateway: Option<Gateway>,
        /// How the home moves, should its region be a site.
        moving: Option<Move>,
    },
    /// A node that goes through hubs: `[link]` with `hubs`, and `[gateway]`, `[mirror]` or both.
    Region {
        /// Its end of all links.
        link: Link,
        /// Its way to the hubs, and the way of its region's members to it.
        uplink: Uplink,
        /// What it does with what it gets there.
        duty: Duty,
    },
}

/// What a node that is no hub does: one thing at least.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "one value per process")]
pub enum Duty {
    /// It serves clients.
    Gateway(Gateway),
    /// It keeps a standby.
    Mirror(Mirror),
    /// It does both.
    Both {
        /// The gateway role.
        gateway: Gateway,
        /// The mirror role.
        mirror: Mirror,
    },
}

impl Duty {
    /// Those that are there; none if none is.
    pub fn of(gateway: Option<Gateway>, mirror: Option<Mirror>) -> Option<Self> {
        match (gateway, mirror) {
            (Some(gateway), Some(mirror)) => Some(Self::Both { gateway, mirror }),
            (Some(gateway), None) => Some(Self::Gateway(gateway)),
            (None, Some(mirror)) => Some(Self::Mirror(mirror)),
            (None, None) => None,
        }
    }

    /// The gateway role.
    pub fn gateway(&self) -> Option<&Gateway> {
        match self {
            Self::Gateway(gateway) | Self::Both { gateway, mirror: _ } => Some(gateway),
            Self::Mirror(_) => None,
        }
    }

    /// The mirror role.
    pub fn mirror(&self) -> Option<&Mirror> {
        match self {
            Self::Mirror(mirror) | Self::Both { gateway: _, mirror } => Some(mirror),
            Self::Gateway(_) => None,
        }
    }
}

impl Roles {
    /// The home, if this node goes straight to it.
    pub fn home(&self) -> Option<&Cluster> {
        match self {
            Self::Direct { home, .. } | Self::Hub { home, .. } => Some(home),
            Self::Region { .. } => None,
        }
    }

    /// The hub role.
    pub fn hub(&self) -> Option<&Hub> {
        match self {
            Self::Hub { hub, .. } => Some(hub),
            Self::Direct { .. } | Self::Region { .. } => None,
        }
    }

    /// How the home moves, if this node's region is a site.
    pub fn moving(&self) -> Option<&Move> {
        match self {
            Self::Hub { moving, .. } => moving.as_ref(),
            Self::Direct { .. } | Self::Region { .. } => None,
        }
    }

    /// Its end of links, if it has any.
    pub fn link(&self) -> Option<&Link> {
        match self {
            Self::Hub { link, .. } | Self::Region { link, .. } => Some(link),
            Self::Direct { .. } => None,
        }
    }

    /// Its way to the hubs, if it goes through them.
    pub fn uplink(&self) -> Option<&Uplink> {
        match self {
            Self::Region { uplink, .. } => Some(uplink),
            Self::Direct { .. } | Self::Hub { .. } => None,
        }
    }

    /// The gateway role.
    pub fn gateway(&self) -> Option<&Gateway> {
        match self {
            Self::Direct { duty, .. } | Self::Region { duty, .. } => duty.gateway(),
            Self::Hub { gateway, .. } => gateway.as_ref(),
        }
    }

    /// The mirror role.
    pub fn mirror(&self) -> Option<&Mirror> {
        match self {
            Self::Direct { duty, .. } | Self::Region { duty, .. } => duty.mirror(),
            Self::Hub { .. } => None,
        }
    }
}

impl Conf {
    /// The configuration in effect, as TOML that can be read again.
    pub fn effective(&self) -> String {
        toml::to_string(self).expect("every value of the schema has a TOML form")
    }
}

/// The tables of a file.
#[derive(Serialize)]
struct Tables<'a> {
    node: &'a Node,
    #[serde(skip_serializing_if = "Option::is_none")]
    home: Option<&'a Cluster>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hub: Option<&'a Hub>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<LinkTable<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<&'a Gateway>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mirror: Option<&'a Mirror>,
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    moving: Option<&'a Move>,
    admin: &'a Admin,
    log: &'a Log,
}

#[derive(Serialize)]
struct LinkTable<'a> {
    #[serde(flatten)]
    uplink: Option<&'a Uplink>,
    #[serde(flatten)]
    link: &'a Link,
}

impl Serialize for Conf {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            node,
            roles,
            admin,
            log,
        } = self;
        let uplink = roles.uplink();
        Tables {
            node,
            home: roles.home(),
            hub: roles.hub(),
            link: roles.link().map(|link| LinkTable { uplink, link }),
            gateway: roles.gateway(),
            mirror: roles.mirror(),
            moving: roles.moving(),
            admin,
            log,
        }
        .serialize(serializer)
    }
}
