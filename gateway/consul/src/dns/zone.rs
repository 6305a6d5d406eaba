//! Answers DNS queries for services, nodes, prepared queries and addresses, without any I/O.

use std::{
    collections::HashSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::{
    op::ResponseCode,
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{CNAME, NS, PTR},
    },
};
use meridian_runtime::telemetry::requests::{self, ProtocolStats};

use super::{
    config::ZoneConfig,
    name::{self, Subject},
    packet::{Answer, DnsRequest, ParseError, Reply, Transport, error_response},
    records::{self, subdomain},
};
use crate::{
    acl::{Access, Authorizer, Resource},
    catalog::{Catalog, Instance, Instances, RegionIndex},
    lookup::{self, QueryOptions, StaleOutcome},
    metrics,
    model::Node,
    query::ResolveError,
    records::Records,
    regions::Regions,
};

static REQUESTS: ProtocolStats = ProtocolStats::new("dns");

/// Limits chains of CNAMEs within the zone, which may form a loop.
const CNAME_DEPTH_MAX: u8 = 4;

/// What the server must do with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition {
    /// Send the reply.
    Reply,
    /// Send nothing.
    Ignore,
    /// Forward the query to the recursors.
    Forward,
    /// Resolve the CNAME at the end of the reply through the recursors, then send it.
    ResolveCname,
}

/// The DNS view of a catalog.
pub struct Zone {
    catalog: Arc<Catalog>,
    regions: Arc<Regions>,
    config: ZoneConfig,
    domains: Vec<Name>,
    ready: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Zone {
    /// Creates a zone, which returns SERVFAIL while `ready` is false. Fails if a domain is invalid.
    pub fn new(
        config: ZoneConfig,
        catalog: Arc<Catalog>,
        regions: Arc<Regions>,
        ready: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let parse = |text: &String| {
            let name =
                Name::from_ascii(format!("{}.", text.trim_matches('.').to_ascii_lowercase()));
            name.ok()
                .filter(|name| !name.is_root())
                .ok_or_else(|| format!("{text:?} is not a valid domain"))
        };
        let domains = config
            .domains
            .iter()
            .map(parse)
            .collect::<Result<Vec<_>, _>>()?;
        if domains.is_empty() {
            return Err("at least one domain is required".to_owned());
        }
        Ok(Self {
            catalog,
            regions,
            config,
            domains,
            ready: Box::new(ready),
        })
    }

    /// Answers one packet. The reply, if any, replaces the contents of `into`.
    pub fn answer(
        &self,
        packet: &[u8],
        from: IpAddr,
        transport: Transport,
        into: &mut Vec<u8>,
    ) -> Disposition {
        into.clear();
        let started = Instant::now();
        let request = match DnsRequest::parse(packet, transport) {
            Ok(request) => request,
            Err(ParseError::Ignore) => {
                metrics::count(metrics::DNS_IGNORED);
                return Disposition::Ignore;
            }
            Err(ParseError::Rejected(id, op_code, code)) => {
                record_response("none", code, started);
                *into = error_response(id, op_code, code);
                return Disposition::Reply;
            }
        };
        let Some((kind, reply)) = self.reply(&request, from) else {
            return Disposition::Forward;
        };
        record_response(kind, reply.code, started);
        reply.write(&request, &self.config, into);
        if reply.ends_in_external_cname && self.config.recursion {
            Disposition::ResolveCname
        } else {
            Disposition::Reply
        }
    }

    /// Returns the kind of name, for metrics, and the reply. Returns `None` if the query must be forwarded.
    fn reply(&self, request: &DnsRequest, from: IpAddr) -> Option<(&'static str, Reply)> {
        let query = &request.query;
        if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return Some(("none", Reply::new(ResponseCode::BADVERS)));
        }
        if !matches!(query.query_class(), DNSClass::IN | DNSClass::ANY) {
            return Some(("none", Reply::new(ResponseCode::Refused)));
        }
        if let Some(reply) = self.reply_in_domain(request, from) {
            return Some(reply);
        }
        let (kind, reply) = match (query.query_type(), query.name().parse_arpa_name()) {
            (RecordType::PTR | RecordType::ANY, Ok(network))
                if network.prefix_len() == network.max_prefix_len() =>
            {
                ("reverse", self.reverse(query.name(), network.addr()))
            }
            _ => (
                "none",
                Reply {
                    code: ResponseCode::Refused,
                    ..Reply::default()
                },
            ),
        };
        if reply.code == ResponseCode::NoError || !self.config.recursion {
            Some((kind, reply))
        } else {
            None
        }
    }

    /// Returns `None` if the name is in none of the zone's domains.
    fn reply_in_domain(&self, request: &DnsRequest, from: IpAddr) -> Option<(&'static str, Reply)> {
        let owner = request.query.name();
        let query_type = request.query.query_type();
        // One domain may be below another.
        let matching = self.domains.iter().filter(|domain| domain.zone_of(owner));
        let domain = matching.max_by_key(|domain| domain.iter().len())?;
        if matches!(query_type, RecordType::AXFR | RecordType::IXFR) {
            return Some(("none", Reply::new(ResponseCode::NotImp)));
        }
        let Some(authorizer) = self.authorizer(None) else {
            return Some(("none", Reply::new(ResponseCode::ServFail)));
        };
        let lowercase = owner.to_lowercase();
        let labels = lowercase
            .iter()
            .take(owner.iter().len() - domain.iter().len());
        let labels: Vec<_> = labels
            .map(|label| str::from_utf8(label).unwrap_or("\u{fffd}"))
            .collect();
        let Some((subject, region)) = name::parse(&labels, query_type == RecordType::SRV) else {
            return Some(("none", with_soa(None, domain)));
        };
        let lookup = Lookup {
            zone: self,
            authorizer,
            request,
            domain,
            region: region.unwrap_or(&self.config.region),
            from: request.subnet().unwrap_or(from),
        };
        let (kind, reply) = lookup.find(subject);
        Some((kind, with_soa(reply, domain)))
    }

    /// Returns the permissions of `token`, by default the DNS token. Returns `None` if it does not exist, or the zone is not ready.
    fn authorizer(&self, token: Option<&str>) -> Option<Authorizer> {
        let acl = &self.config.acl;
        let token = token.or(acl.dns_token.as_deref());
        if (self.ready)() {
            self.catalog
                .read(|index| Records::of(index).acls.resolve(acl, token))
        } else {
            None
        }
    }

    fn reverse(&self, owner: &Name, address: IpAddr) -> Reply {
        let Some(authorizer) = self.authorizer(None) else {
            return Reply::new(ResponseCode::ServFail);
        };
        let address = address.to_string();
        let domain = &self.domains[0];
        let target = self.catalog.read(|index| {
            let region = index.region(&self.config.region);
            let node = region
                .node_at(&address)
                .filter(|node| may_read_node(&authorizer, node));
            let service = || {
                region
                    .service_at(&address)
                    .filter(|service| authorizer.may_read(service))
            };
            let labels = match node {
                Some(node) => format!("{}.node.{}", node.record.node, node.region),
                None => format!("{}.service", service()?.record.service),
            };
            subdomain(&labels, domain)
        });
        let record =
            target.map(|target| Record::from_rdata(owner.clone(), 0, RData::PTR(PTR(target))));
        with_soa(record.map(|record| success([record])), domain)
    }
}

/// One lookup within a domain. Its methods return `None` if the name does not exist.
struct Lookup<'a> {
    zone: &'a Zone,
    authorizer: Authorizer,
    request: &'a DnsRequest,
    domain: &'a Name,
    region: &'a str,
    /// The client's address, for prepared queries with `Near = "_ip"`.
    from: IpAddr,
}

impl Lookup<'_> {
    fn find(&self, subject: Subject<'_>) -> (&'static str, Option<Reply>) {
        match subject {
            Subject::Domain => ("domain", self.apex()),
            Subject::Parent => ("domain", self.region_exists().then(|| success([]))),
            Subject::NameServer => {
                let records = self.glue(self.request.query.name());
                (
                    "domain",
                    Some(success(
                        records.filter(|record| self.wants(record.record_type())),
                    )),
                )
            }
            Subject::Service(name, tag) => {
                ("service", self.service(name, tag, RegionIndex::instances))
            }
            Subject::Connect(name) => (
                "service",
                match self.service(name, None, RegionIndex::connect_instances) {
                    Some(reply)
                        if self.authorizer.allows(
                            self.region,
                            Resource::Service,
                            name,
                            Access::Read,
                        ) =>
                    {
                        Some(reply)
                    }
                    Some(_) | None => None,
                },
            ),
            Subject::Node(name) => ("node", self.node(&name)),
            Subject::Query(name) => ("query", self.query(&name)),
            Subject::Address(address) => ("address", Some(self.address(address))),
        }
    }

    fn region_exists(&self) -> bool {
        let zone = self.zone;
        zone.regions.is_known(self.region)
            || zone
                .catalog
                .read(|index| index.region(self.region).has_records())
    }

    fn wants(&self, record_type: RecordType) -> bool {
        match self.request.query.query_type() {
            RecordType::ANY => true,
            RecordType::A | RecordType::AAAA if record_type == RecordType::CNAME => true,
            query_type => query_type == record_type,
        }
    }

    fn record(&self, ttl: u32, data: RData) -> Record {
        Record::from_rdata(self.request.query.name().clone(), ttl, data)
    }

    fn apex(&self) -> Option<Reply> {
        let mut reply = success(
            self.wants(RecordType::SOA)
                .then(|| records::soa(self.domain)),
        );
        if self.wants(RecordType::NS) {
            let server = subdomain("ns", self.domain)?;
            let extra = self.glue(&server).collect();
            let record = self.record(0, RData::NS(NS(server)));
            reply.answers.push(Answer { record, extra });
        }
        Some(reply)
    }

    fn glue(&self, server: &Name) -> impl Iterator<Item = Record> {
        let addresses = self.zone.config.name_servers.iter();
        addresses.map(|&address| Record::from_rdata(server.clone(), 0, address.into()))
    }

    fn address(&self, address: IpAddr) -> Reply {
        let record = self.record(seconds(self.zone.config.ttls.node), address.into());
        if self.wants(record.record_type()) {
            success([record])
        } else {
            Reply {
                extra: vec![record],
                ..success([])
            }
        }
    }

    fn node(&self, name: &str) -> Option<Reply> {
        let node = self
            .zone
            .catalog
            .read(|index| index.region(self.region).node(name).node.clone())
            .filter(|node| may_read_node(&self.authorizer, node))?;
        let ttl = seconds(self.zone.config.ttls.node);
        let data =
            records::address(&node.record.address).filter(|data| self.wants(data.record_type()));
        let mut reply = success(data.map(|data| self.record(ttl, data)));
        self.follow_cname(&mut reply);
        let meta = records::meta(self.request.query.name(), &node.record.meta, ttl);
        if self.wants(RecordType::TXT) {
            reply.answers.extend(meta.into_iter().map(Answer::from));
        } else if self.zone.config.node_meta_txt && !reply.answers.is_empty() {
            reply.extra = meta;
        }
        Some(reply)
    }

    /// If the last answer is a CNAME within the zone, appends the records of its target.
    fn follow_cname(&self, reply: &mut Reply) {
        if let Some(RData::CNAME(CNAME(alias))) =
            reply.answers.last().map(|answer| &answer.record.data)
            && self.request.query.query_type() != RecordType::CNAME
            && self.request.cname_depth < CNAME_DEPTH_MAX
        {
            let target = self
                .zone
                .reply_in_domain(&self.request.follow(alias), self.from);
            reply.ends_in_external_cname = target
                .as_ref()
                .is_none_or(|(_, target)| target.ends_in_external_cname);
            reply
                .answers
                .extend(target.into_iter().flat_map(|(_, target)| target.answers));
        }
    }

    fn service(
        &self,
        name: &str,
        tag: Option<String>,
        find: fn(&RegionIndex, &str) -> (Instances, u64),
    ) -> Option<Reply> {
        let zone = self.zone;
        let (instances, _) = zone
            .catalog
            .read(|index| find(index.region(self.region), name));
        let matches = |instance: &&Arc<Instance>| {
            lookup::is_healthy(instance.status, zone.config.only_passing)
                && tag.as_ref().is_none_or(|tag| instance.service.has_tag(tag))
                && self.authorizer.may_read(&instance.service)
        };
        let mut selected: Vec<_> = instances.iter().filter(matches).collect();
        // Shuffle more instances than the reply can hold, because `Self::instances` skips duplicates and
        // addresses of the other IP family.
        lookup::shuffle(&mut selected, 3 * self.request.answers_max(&zone.config));
        let mut reply = self.instances(&selected, zone.config.ttls.service(name))?;
        reply.stale = zone
            .regions
            .stale_age(self.region)
            .map(|age| stale_message(self.region, age));
        Some(reply)
    }

    fn query(&self, name: &str) -> Option<Reply> {
        let zone = self.zone;
        let query = match zone
            .catalog
            .read(|index| index.queries.resolve(self.region, name))
        {
            Err(ResolveError::TemplateById) => return Some(Reply::new(ResponseCode::ServFail)),
            Ok(query) if self.region_exists() => query,
            Ok(_) | Err(_) => return None,
        };
        let options = QueryOptions {
            region: self.region,
            agent: (self.region == zone.config.region).then_some(&zone.config.agent),
            source: Some(self.from),
            ..QueryOptions::default()
        };
        let Some(authorizer) = zone.authorizer(query.token()) else {
            return Some(Reply::new(ResponseCode::ServFail));
        };
        let result = lookup::execute(
            &zone.catalog,
            &zone.regions,
            &|service| authorizer.may_read(service),
            &query,
            options,
        );
        let ttl = query.prepared.definition.dns_ttl().unwrap_or(None);
        let ttl = ttl.unwrap_or_else(|| zone.config.ttls.service(&query.service().service));
        let mut reply = self.instances(&Vec::from_iter(&result.instances), ttl)?;
        reply.varies_by_subnet = true;
        reply.stale = result
            .stale_regions
            .iter()
            .find_map(|(region, outcome)| match outcome {
                StaleOutcome::Served(age) => Some(stale_message(region, *age)),
                StaleOutcome::Empty | StaleOutcome::Skipped(_) => None,
            });
        Some(reply)
    }

    /// Builds the distinct records of `instances`, in order. Stops early, so that a large service costs little.
    /// Builds one record more than the reply can hold, so that [`Reply::write`] detects the truncation.
    fn instances(&self, instances: &[&Arc<Instance>], ttl: Duration) -> Option<Reply> {
        instances.first()?;
        let limit = self.request.answers_max(&self.zone.config) + 1;
        let ttl = seconds(ttl);
        let mut reply = success([]);
        let query_type = self.request.query.query_type();
        if self.wants(RecordType::SRV) {
            let mut seen = HashSet::new();
            let distinct = instances.iter().filter(|instance| {
                seen.insert((
                    &instance.node.record.node,
                    instance.address(),
                    instance.service.record.port,
                ))
            });
            reply.answers.extend(
                distinct
                    .filter_map(|instance| self.srv(instance, ttl))
                    .take(limit),
            );
        }
        if query_type == RecordType::SRV {
            return Some(reply);
        }
        // Consul answers a TXT query for a service with its addresses.
        let is_wanted =
            |data: &RData| query_type == RecordType::TXT || self.wants(data.record_type());
        let mut seen = HashSet::<IpAddr>::new();
        let addresses = instances
            .iter()
            .filter_map(|instance| instance.address().parse().ok());
        let addresses = addresses
            .filter(|ip| seen.insert(*ip))
            .map(RData::from)
            .filter(is_wanted);
        reply.answers.extend(
            addresses
                .take(limit)
                .map(|data| self.record(ttl, data).into()),
        );
        // A name can have only one CNAME, and no other records next to it.
        if seen.is_empty() && reply.answers.is_empty() {
            let alias = instances
                .iter()
                .find_map(|instance| records::address(instance.address()));
            reply = success(alias.filter(is_wanted).map(|data| self.record(ttl, data)));
            self.follow_cname(&mut reply);
        }
        Some(reply)
    }

    fn srv(&self, instance: &Instance, ttl: u32) -> Option<Answer> {
        let node = &instance.node;
        let own_address = &instance.service.record.address;
        let (target, data) = match (own_address.parse(), records::address(instance.address())) {
            (Ok(ip), data) => (
                subdomain(
                    &format!("{}.addr.{}", name::to_hex(ip), node.region),
                    self.domain,
                )?,
                data,
            ),
            (_, Some(RData::CNAME(CNAME(host)))) if !own_address.is_empty() => (host, None),
            (_, data) => (
                subdomain(
                    &format!("{}.node.{}", node.record.node, node.region),
                    self.domain,
                )?,
                data,
            ),
        };
        let mut extra =
            Vec::from_iter(data.map(|data| Record::from_rdata(target.clone(), ttl, data)));
        if self.zone.config.node_meta_txt && own_address.is_empty() {
            extra.extend(records::meta(&target, &node.record.meta, ttl));
        }
        let record = records::srv(self.request.query.name(), ttl, instance, target);
        Some(Answer { record, extra })
    }
}

fn may_read_node(authorizer: &Authorizer, node: &Node) -> bool {
    authorizer.allows(
        &node.region,
        Resource::Node,
        &node.record.node,
        Access::Read,
    )
}

fn stale_message(region: &str, age: Duration) -> String {
    format!("region {region}: {} ms old", age.as_millis())
}

fn seconds(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX)
}

fn success(records: impl IntoIterator<Item = Record>) -> Reply {
    Reply {
        answers: records.into_iter().map(Answer::from).collect(),
        ..Reply::new(ResponseCode::NoError)
    }
}

/// Turns `None` into NXDOMAIN, and adds the SOA record to a negative reply.
fn with_soa(reply: Option<Reply>, domain: &Name) -> Reply {
    let mut reply = reply.unwrap_or_else(|| Reply::new(ResponseCode::NXDomain));
    if reply.answers.is_empty() && reply.code != ResponseCode::ServFail {
        reply.authority.push(records::soa(domain));
    }
    reply
}

fn record_response(kind: &'static str, code: ResponseCode, started: Instant) {
    use requests::RequestOutcome::{ClientError, Ok, ServerError};
    let (code, outcome) = match code {
        ResponseCode::NoError => ("noerror", Ok),
        ResponseCode::FormErr => ("formerr", ClientError),
        ResponseCode::ServFail => ("servfail", ServerError),
        ResponseCode::NXDomain => ("nxdomain", ClientError),
        ResponseCode::NotImp => ("notimp", ClientError),
        ResponseCode::Refused => ("refused", ClientError),
        _ => ("other", ClientError),
    };
    REQUESTS.start(kind, Some(started)).finish(code, outcome);
}

#[cfg(test)]
mod tests;
