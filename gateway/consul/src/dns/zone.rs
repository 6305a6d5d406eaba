//! The zone: which answer a name under our domain has.
//!
//! Owns Consul's rules for services, nodes, queries, addresses, the domain itself and reverse names.
//! Invariant: total and quick: one packet in, what becomes of it out, nothing awaited.

mod lookup;
mod times;

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hickory_proto::{
    op::ResponseCode,
    rr::{DNSClass, Name, RecordType},
};

use super::{
    metrics,
    name::{self, ParsedName},
    packet::{Answer, ReplyOptions, Reply, Request, Transport, ParseError, write_error},
    records,
};
use crate::{catalog::Catalog, rtt::Regions};

pub use times::Ttls;

/// What a zone is told by configuration.
#[derive(Clone, Debug)]
pub struct ZoneConfig {
    /// The domains it answers for, the first of which names targets: `consul`.
    pub domains: Vec<String>,
    /// Its gateway's region.
    pub region: String,
    /// The node that `_agent` is.
    pub agent: String,
    /// Instances with a warning are left out, too.
    pub only_passing: bool,
    /// Answers over UDP to a reader without EDNS.
    pub udp_answer_limit: usize,
    /// Address records of a reply; zero for any number.
    pub a_record_limit: usize,
    /// Whether a cut reply says so.
    pub truncate: bool,
    /// Whether nodes' metadata go along as TXT.
    pub node_meta_txt: bool,
    /// How long answers may be kept.
    pub times: Ttls,
    /// What `ns.<domain>` resolves to: where this server is reached.
    pub name_servers: Vec<IpAddr>,
    /// Whether other domains are looked up for clients.
    pub recursion: bool,
}

impl ZoneConfig {
    /// Consul's defaults, for a gateway in `region` whose agent is called `agent`.
    pub fn new(region: &str, agent: &str) -> Self {
        Self {
            domains: vec!["consul".to_owned()],
            region: region.to_owned(),
            agent: agent.to_owned(),
            only_passing: false,
            udp_answer_limit: 3,
            a_record_limit: 0,
            truncate: false,
            node_meta_txt: true,
            times: Ttls::default(),
            name_servers: Vec::new(),
            recursion: false,
        }
    }
}

/// What becomes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The reply has been written.
    Reply,
    /// Nobody is answered.
    Ignore,
    /// It is of another domain: for the resolvers.
    Forward,
    /// The reply has been written and ends with an alias whose addresses the resolvers know.
    Alias,
}

/// A zone over a catalog.
pub struct Zone {
    catalog: Arc<Catalog>,
    regions: Arc<Regions>,
    config: ZoneConfig,
    domains: Vec<Domain>,
    /// Whether the replica may be shown.
    ready: Box<dyn Fn() -> bool + Send + Sync>,
}

/// A domain we answer for.
struct Domain {
    labels: Vec<String>,
    name: Name,
}

impl Zone {
    /// A zone; none of its domains may be empty. `ready` says whether the replica may be shown.
    ///
    /// # Errors
    /// The domain that is no name.
    pub fn new(
        config: ZoneConfig,
        catalog: Arc<Catalog>,
        regions: Arc<Regions>,
        ready: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let domains: Result<Vec<Domain>, String> = config
            .domains
            .iter()
            .map(|text| Domain::new(text))
            .collect();
        let domains = domains?;
        match domains.is_empty() {
            true => Err("a domain to answer for is missing".to_owned()),
            false => Ok(Self {
                catalog,
                regions,
                config,
                domains,
                ready: Box::new(ready),
            }),
        }
    }

    /// Answers one packet; the reply replaces what is in `into`.
    pub fn answer(
        &self,
        packet: &[u8],
        from: IpAddr,
        transport: Transport,
        into: &mut Vec<u8>,
    ) -> Outcome {
        into.clear();
        let request = match Request::parse(packet, transport) {
            Ok(request) => request,
            Err(ParseError::Ignore) => {
                metrics::unread();
                return Outcome::Ignore;
            }
            Err(ParseError::Refused(id, op_code, code)) => {
                metrics::answered("none", code);
                write_error(id, op_code, code, into);
                return Outcome::Reply;
            }
        };
        let Some((kind, reply)) = self.reply(&request, from) else {
            return Outcome::Forward;
        };
        metrics::answered(kind, reply.code);
        reply.write(&request, self.reply_options(), into);
        match reply.alias {
            Some(_) if self.config.recursion => Outcome::Alias,
            Some(_) | None => Outcome::Reply,
        }
    }

    fn reply_options(&self) -> ReplyOptions {
        ReplyOptions {
            udp_answer_limit: self.config.udp_answer_limit,
            a_record_limit: self.config.a_record_limit,
            truncate: self.config.truncate,
            recursion: self.config.recursion,
        }
    }

    /// The reply and what kind of name it is about; none for what resolvers are to be asked.
    fn reply(&self, request: &Request, from: IpAddr) -> Option<(&'static str, Reply)> {
        let query = &request.query;
        if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return Some(("none", Reply::new(ResponseCode::BADVERS)));
        }
        let mut text = String::new();
        let labels = labels(query.name(), &mut text);
        let reverse = matches!(query.query_type(), RecordType::PTR | RecordType::ANY)
            .then(|| name::reverse(&labels))
            .flatten();
        let domain = self.domains.iter().find(|domain| domain.contains(&labels));
        let zone_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
        let reply = match (domain, reverse) {
            (_, _) if !matches!(query.query_class(), DNSClass::IN | DNSClass::ANY) => {
                ("none", Reply::new(ResponseCode::Refused))
            }
            (Some(_), _) if zone_transfer => ("none", Reply::new(ResponseCode::NotImp)),
            (Some(domain), _) => self.reply_in_domain(request, from, domain, &labels),
            (None, Some(address)) => match self.reverse(query.name(), address) {
                Some(reply) => ("reverse", reply),
                None if self.config.recursion => return None,
                None => (
                    "reverse",
                    self.negative(ResponseCode::NXDomain, &self.domains[0]),
                ),
            },
            (None, None) if self.config.recursion => return None,
            (None, None) => {
                let mut reply = Reply::new(ResponseCode::Refused);
                reply.authoritative = false;
                ("none", reply)
            }
        };
        Some(reply)
    }

    /// The reply to a question that an alias has led to; none if it is of no domain of ours.
    fn follow_alias(&self, request: &Request, from: IpAddr) -> Option<Reply> {
        let mut text = String::new();
        let labels = labels(request.query.name(), &mut text);
        let domain = self.domains.iter().find(|domain| domain.contains(&labels))?;
        Some(self.reply_in_domain(request, from, domain, &labels).1)
    }

    /// The reply to a name under a domain of ours.
    fn reply_in_domain(
        &self,
        request: &Request,
        from: IpAddr,
        domain: &Domain,
        labels: &[&str],
    ) -> (&'static str, Reply) {
        if !(self.ready)() {
            return ("none", Reply::new(ResponseCode::ServFail));
        }
        let before = &labels[..labels.len() - domain.labels.len()];
        let is_srv = request.query.query_type() == RecordType::SRV;
        let Some(ParsedName { subject: what, region }) = name::parse(before, is_srv) else {
            return ("none", self.negative(ResponseCode::NXDomain, domain));
        };
        let search = lookup::Lookup {
            zone: self,
            request,
            domain,
            region: region.unwrap_or(&self.config.region),
            from: request.subnet().unwrap_or(from),
        };
        search.find(what)
    }

    /// No such name, or nothing of the type under it.
    fn negative(&self, code: ResponseCode, domain: &Domain) -> Reply {
        let mut reply = Reply::new(code);
        reply.authority.push(self.soa(domain));
        reply
    }

    fn soa(&self, domain: &Domain) -> hickory_proto::rr::Record {
        let serial = SystemTime::now().duration_since(UNIX_EPOCH);
        // A serial number is modular: the low 32 bits are what is meant.
        let serial = serial.unwrap_or(Duration::ZERO).as_secs() as u32;
        records::soa(&domain.name, serial, &self.config.times)
    }

    /// Who has an address.
    fn reverse(&self, name: &Name, address: IpAddr) -> Option<Reply> {
        if !(self.ready)() {
            // Most such names are not ours.
            return (!self.config.recursion).then(|| Reply::new(ResponseCode::ServFail));
        }
        let local_region = &self.config.region;
        let domain = &self.domains[0];
        let target = self.catalog.read(|index| {
            let region = index.region(local_region)?;
            let text = address.to_string();
            if let Some(node) = region.node_at(&text) {
                return records::node_name(&node.record.node, local_region, &domain.name);
            }
            let service = region.service_at(&text)?;
            records::service_name(&service.record.service, &domain.name)
        })?;
        let mut reply = Reply::new(ResponseCode::NoError);
        reply.answers.push(Answer {
            record: records::ptr(name, target),
            extra: Vec::new(),
        });
        Some(reply)
    }
}

impl Domain {
    fn new(text: &str) -> Result<Self, String> {
        let plain = text.trim_matches('.').to_ascii_lowercase();
        let labels: Vec<String> = plain.split('.').map(str::to_owned).collect();
        let name = Name::from_ascii(format!("{plain}.")).map_err(|error| error.to_string());
        match (plain.is_empty(), name) {
            (false, Ok(name)) => Ok(Self { labels, name }),
            (_, Err(problem)) => Err(format!("{text:?} is no domain: {problem}")),
            (true, Ok(_)) => Err(format!("{text:?} is no domain")),
        }
    }

    fn contains(&self, labels: &[&str]) -> bool {
        let at = labels.len().checked_sub(self.labels.len());
        at.is_some_and(|at| labels[at..].iter().eq(self.labels.iter()))
    }
}

/// The labels of a name in lower case.
fn labels<'a>(name: &Name, text: &'a mut String) -> Vec<&'a str> {
    for (at, label) in name.iter().enumerate() {
        if at > 0 {
            text.push('\0');
        }
        // What is no text is no name of ours.
        text.push_str(std::str::from_utf8(label).unwrap_or("\u{fffd}"));
    }
    text.make_ascii_lowercase();
    text.split('\0').filter(|label| !label.is_empty()).collect()
}

#[cfg(test)]
mod tests;
