//! Parses DNS requests, and truncates replies to the size that the client accepts.

use std::net::IpAddr;

use hickory_proto::{
    ProtoError,
    op::{Edns, EmitAndCount, Message, Metadata, OpCode, Query, ResponseCode, emit_message_parts},
    rr::{
        Name, Record, RecordType,
        rdata::opt::{EdnsCode, EdnsOption},
    },
    serialize::binary::{BinEncodable, BinEncoder},
};

use super::config::ZoneConfig;

const HEADER_BYTES: usize = 12;

/// The largest response over UDP without EDNS.
const UDP_PLAIN_BYTES: usize = 512;

/// The largest response over UDP. It fits the minimum IPv6 MTU, so it is never fragmented.
const UDP_EDNS_BYTES_MAX: usize = 1232;

/// Consul's limits for TCP.
const TCP_BYTES_MAX: usize = 65_523;
const TCP_ANSWERS_MAX: usize = 4096;
const TCP_SRV_ANSWERS_MAX: usize = 1024;

/// Caps the configured `udp_answer_limit`.
const UDP_PLAIN_ANSWERS_MAX: usize = 8;

/// The Extended DNS Error option of RFC 8914, and its code "Stale Answer".
const EXTENDED_ERROR: u16 = 15;
const STALE_ANSWER: u16 = 3;

/// How a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// As a datagram.
    Udp,
    /// Over TCP or TLS.
    Tcp,
}

#[derive(Debug)]
pub(super) struct DnsRequest {
    pub(super) metadata: Metadata,
    pub(super) query: Query,
    pub(super) edns: Option<Edns>,
    pub(super) transport: Transport,
    /// How many CNAMEs were followed to get here.
    pub(super) cname_depth: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParseError {
    /// Too short, or a response. Replying to responses could make two servers loop.
    Ignore,
    /// The server sends an empty response with this id, opcode and response code.
    Rejected(u16, OpCode, ResponseCode),
}

/// An answer and its records for the additional section.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) record: Record,
    pub(super) extra: Vec<Record>,
}

/// A reply before truncation.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) code: ResponseCode,
    pub(super) authoritative: bool,
    pub(super) answers: Vec<Answer>,
    /// Additional records that belong to no single answer.
    pub(super) extra: Vec<Record>,
    /// The SOA of a negative answer.
    pub(super) authority: Vec<Record>,
    /// Whether the answer depends on the client's subnet.
    pub(super) varies_by_subnet: bool,
    /// The text of the "Stale Answer" error.
    pub(super) stale: Option<String>,
    /// Whether the last answer is a CNAME for a name in another domain.
    pub(super) ends_in_external_cname: bool,
}

/// Which additional records to include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExtraRecords {
    All,
    Addresses,
    None,
}

impl ExtraRecords {
    fn includes(self, record: &Record) -> bool {
        match self {
            Self::All => true,
            Self::Addresses => record.record_type() != RecordType::TXT,
            Self::None => false,
        }
    }
}

impl From<Record> for Answer {
    fn from(record: Record) -> Self {
        let extra = Vec::new();
        Self { record, extra }
    }
}

impl DnsRequest {
    pub(super) fn parse(bytes: &[u8], transport: Transport) -> Result<Self, ParseError> {
        let head = bytes.get(..HEADER_BYTES).ok_or(ParseError::Ignore)?;
        let word = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
        let id = word(0);
        if head[2] & 0x80 != 0 {
            return Err(ParseError::Ignore);
        }
        let op_code = OpCode::from_u8(head[2] >> 3 & 0x0f);
        if op_code != OpCode::Query {
            return Err(ParseError::Rejected(id, op_code, ResponseCode::NotImp));
        }
        let malformed = ParseError::Rejected(id, op_code, ResponseCode::FormErr);
        // Allow only one question, EDNS and a signature. The decoder allocates memory for
        // every record that the header announces.
        if word(4) != 1 || word(6) != 0 || word(8) != 0 || word(10) > 2 {
            return Err(malformed);
        }
        let mut message = Message::from_vec(bytes).map_err(|_| malformed)?;
        Ok(Self {
            metadata: message.metadata,
            query: message.queries.pop().ok_or(malformed)?,
            edns: message.edns,
            transport,
            cname_depth: 0,
        })
    }

    /// Returns the same request for the target of a CNAME.
    pub(super) fn follow(&self, alias: &Name) -> Self {
        Self {
            metadata: self.metadata,
            query: Query::query(alias.clone(), self.query.query_type()),
            edns: self.edns.clone(),
            transport: self.transport,
            cname_depth: self.cname_depth + 1,
        }
    }

    /// Returns the EDNS client subnet.
    pub(super) fn subnet(&self) -> Option<IpAddr> {
        match self.edns.as_ref()?.option(EdnsCode::Subnet)? {
            EdnsOption::Subnet(subnet) => Some(subnet.addr()),
            _ => None,
        }
    }

    /// Returns the size limit of the response.
    pub(super) fn bytes_max(&self) -> usize {
        match (self.transport, &self.edns) {
            (Transport::Tcp, _) => TCP_BYTES_MAX,
            (Transport::Udp, None) => UDP_PLAIN_BYTES,
            (Transport::Udp, Some(edns)) => {
                usize::from(edns.max_payload()).clamp(UDP_PLAIN_BYTES, UDP_EDNS_BYTES_MAX)
            }
        }
    }

    pub(super) fn answers_max(&self, config: &ZoneConfig) -> usize {
        match (self.transport, &self.edns) {
            (Transport::Tcp, _) => match self.query.query_type() {
                RecordType::SRV => TCP_SRV_ANSWERS_MAX,
                _ => TCP_ANSWERS_MAX,
            },
            (Transport::Udp, None) => config.udp_answer_limit.min(UDP_PLAIN_ANSWERS_MAX),
            // An address record takes at least 16 bytes.
            (Transport::Udp, Some(_)) => self.bytes_max() / 16,
        }
    }
}

impl Reply {
    pub(super) fn new(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: true,
            ..Self::default()
        }
    }

    /// Replaces the contents of `into` with the reply. If the reply is too large, drops the TXT records of the
    /// additional section, and then as many answers as needed. Drops the addresses of the additional section only
    /// if no answer would fit otherwise.
    pub(super) fn write(&self, request: &DnsRequest, config: &ZoneConfig, into: &mut Vec<u8>) {
        let is_address_query = matches!(
            request.query.query_type(),
            RecordType::A | RecordType::AAAA | RecordType::ANY
        );
        let mut count = self.answers.len();
        if is_address_query && config.a_record_limit > 0 {
            count = count.min(config.a_record_limit);
        }
        count = count.min(request.answers_max(config));
        let limit = request.bytes_max();
        if self.emit(request, config, count, ExtraRecords::All, into) <= limit {
            return;
        }
        for extra in [ExtraRecords::Addresses, ExtraRecords::None] {
            // Binary search for the most answers that fit.
            let mut low = 0;
            let mut high = count;
            while low < high {
                let middle = (low + high).div_ceil(2);
                if self.emit(request, config, middle, extra, into) <= limit {
                    low = middle;
                } else {
                    high = middle - 1;
                }
            }
            if (low > 0 || extra == ExtraRecords::None)
                && self.emit(request, config, low, extra, into) <= limit
            {
                return;
            }
        }
        *into = error_response(request.metadata.id, OpCode::Query, ResponseCode::ServFail);
    }

    /// Encodes the reply with its first `count` answers. Returns the length.
    fn emit(
        &self,
        request: &DnsRequest,
        config: &ZoneConfig,
        count: usize,
        extra: ExtraRecords,
        into: &mut Vec<u8>,
    ) -> usize {
        let truncated = count < self.answers.len();
        into.clear();
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.authoritative = self.authoritative;
        metadata.recursion_available = config.recursion;
        metadata.response_code = self.code;
        // If our UDP size limit is below the client's, set the TC bit so that the client retries over TCP.
        // A retry would not help if `a_record_limit` caused the truncation.
        let offered = request.edns.as_ref().map_or(0, Edns::max_payload);
        let capped = request.transport == Transport::Udp
            && usize::from(offered) > UDP_EDNS_BYTES_MAX
            && count != config.a_record_limit;
        // Without the TC bit, zero answers would mean that no record exists.
        metadata.truncation = truncated && (config.truncate || count == 0 || capped);
        let answers = &self.answers[..count];
        let additional = if truncated { &[][..] } else { &self.extra[..] };
        let edns = self.edns(request);
        let mut encoder = BinEncoder::new(into);
        let emitted = emit_message_parts(
            &metadata,
            &mut std::iter::once(&request.query),
            &mut AnswerSection {
                records: answers.iter().map(|answer| &answer.record),
                question: request.query.name(),
            },
            &mut self.authority.iter(),
            &mut answers
                .iter()
                .flat_map(|answer| &answer.extra)
                .chain(additional)
                .filter(|record| extra.includes(record)),
            edns.as_ref(),
            None,
            &mut encoder,
        );
        emitted.map_or(usize::MAX, |_| into.len())
    }

    /// Builds the OPT record, if the request has one.
    fn edns(&self, request: &DnsRequest) -> Option<Edns> {
        let offered = request.edns.as_ref()?;
        let mut edns = Edns::new();
        edns.set_max_payload(offered.max_payload().min(UDP_EDNS_BYTES_MAX as u16));
        edns.set_dnssec_ok(offered.flags().dnssec_ok);
        if let Some(EdnsOption::Subnet(subnet)) = offered.option(EdnsCode::Subnet) {
            let mut subnet = *subnet;
            let scope = if self.varies_by_subnet {
                subnet.source_prefix()
            } else {
                0
            };
            subnet.set_scope_prefix(scope);
            edns.options_mut().insert(EdnsOption::Subnet(subnet));
        }
        if let Some(stale) = &self.stale {
            let mut data = STALE_ANSWER.to_be_bytes().to_vec();
            data.extend_from_slice(stale.as_bytes());
            let options = edns.options_mut();
            options.insert(EdnsOption::Unknown(EXTENDED_ERROR, data));
        }
        Some(edns)
    }
}

const QUESTION_POINTER: u16 = 0xc000 | HEADER_BYTES as u16;

/// Encodes the answers' names as pointers to the question. hickory compresses only about the first 100 names.
struct AnswerSection<'a, I> {
    records: I,
    question: &'a Name,
}

impl<'a, I: Iterator<Item = &'a Record>> EmitAndCount for AnswerSection<'a, I> {
    fn emit(&mut self, encoder: &mut BinEncoder<'_>) -> Result<usize, ProtoError> {
        let mut count = 0;
        for record in self.records.by_ref() {
            if record.name == *self.question {
                encoder.emit_u16(QUESTION_POINTER)?;
                record.record_type().emit(encoder)?;
                record.dns_class.emit(encoder)?;
                encoder.emit_u32(record.ttl)?;
                let place = encoder.place::<u16>()?;
                record.data.emit(encoder)?;
                let length = u16::try_from(encoder.len_since_place(&place));
                place.replace(
                    encoder,
                    length.map_err(|_| ProtoError::Message("too long"))?,
                )?;
            } else {
                record.emit(encoder)?;
            }
            count += 1;
        }
        Ok(count)
    }
}

/// A response to `packet` with its question and no records. `NoError` sets the TC bit, which makes the
/// client retry over TCP.
pub(super) fn empty_response(packet: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let request = DnsRequest::parse(packet, Transport::Udp).ok()?;
    let mut message = Message::query();
    message.metadata = Metadata::response_from_request(&request.metadata);
    message.metadata.response_code = code;
    message.metadata.truncation = code == ResponseCode::NoError;
    // Without this bit, stub resolvers treat an empty response as a referral.
    message.metadata.recursion_available = true;
    message.edns = Reply::new(code).edns(&request);
    message.add_query(request.query);
    message.to_vec().ok()
}

pub(super) fn error_response(id: u16, op_code: OpCode, code: ResponseCode) -> Vec<u8> {
    Message::error_msg(id, op_code, code)
        .to_vec()
        .unwrap_or_default()
}
