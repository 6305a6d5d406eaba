//! Checks that only invalid authorities change, however the input is split into chunks.

use bytes::Bytes;
use http::{Request, uri::Authority};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

const URL: &[u8] = b"http://127.0.0.1:2379";
const REPLACEMENT: &[u8] = b"httpB--127.0.0.1B2379";
const VALID: &[u8] = b"127.0.0.1:2379";

/// A frame's type and flags.
const SETTINGS: (u8, u8) = (4, 0);
const DATA: (u8, u8) = (0, 0);
const COMPLETE_HEADERS: (u8, u8) = (1, 4);

fn frame((kind, flags): (u8, u8), payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let stream = u8::from(kind != SETTINGS.0);
    let head = [len[1], len[2], len[3], kind, flags, 0, 0, 0, stream];
    [&head, payload].concat()
}

fn string(bytes: &[u8], huffman: bool) -> Vec<u8> {
    let (flag, bytes) = if huffman {
        (0x80, hpack::huffman_encode(bytes).unwrap())
    } else {
        (0, bytes.to_vec())
    };
    let len = u8::try_from(bytes.len()).unwrap();
    assert!(len < 0x7f);
    [&[flag | len], bytes.as_slice()].concat()
}

/// `POST`, `http`, a path that is in no table, the authority, and a header after it.
fn header_block(authority: &[u8], huffman: bool) -> Vec<u8> {
    let path = string(b"/etcdserverpb.KV/Range", true);
    let authority = string(authority, huffman);
    let after = [string(b"te", false), string(b"trailers", false)].concat();
    [
        &[0x83, 0x86, 0x44],
        &path[..],
        &[0x41],
        &authority,
        &[0x40],
        &after,
    ]
    .concat()
}

fn opening(frames: &[Vec<u8>]) -> Vec<u8> {
    [PREFACE, &frame(SETTINGS, b""), &frames.concat()].concat()
}

/// Returns the output for input that arrives in these chunks.
fn rewrite_all<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> (Vec<u8>, Rewriter) {
    let mut rewriter = Rewriter::default();
    let mut out = Vec::new();
    for chunk in chunks {
        rewriter.push(chunk);
        out.extend_from_slice(rewriter.ready());
        rewriter.consume(rewriter.ready().len());
        assert!(rewriter.bytes.len() <= BUFFER_BYTES_MAX + chunk.len());
    }
    (out, rewriter)
}

fn check(input: &[u8], expected: &[u8]) -> Rewriter {
    for cut in 0..=input.len() {
        assert_eq!(rewrite_all([&input[..cut], &input[cut..]]).0, expected);
    }
    assert_eq!(rewrite_all(input.chunks(1)).0, expected);
    rewrite_all([input]).1
}

#[test]
fn url_is_replaced_in_any_encoding_and_chunking() {
    for huffman in [false, true] {
        let input = opening(&[
            frame(COMPLETE_HEADERS, &header_block(URL, huffman)),
            frame(DATA, b"//"),
        ]);
        let expected = opening(&[
            frame(COMPLETE_HEADERS, &header_block(REPLACEMENT, huffman)),
            frame(DATA, b"//"),
        ]);
        check(&input, &expected);
    }
    assert!(Authority::try_from(REPLACEMENT).is_ok());
}

#[test]
fn all_address_forms_are_replaced() {
    for (url, replacement) in [
        (&b"https://[::1]:2379/"[..], &b"httpsB--~BB1~B2379-"[..]),
        (
            b"#initially=[a:1;https://b:2]",
            b"+-nitially=~aB1;httpsB--bB2~",
        ),
        (b"unix:///run/etcd.sock", b"unixB---run-etcd.sock"),
        (b"client-7/10.0.0.1:2379", b"client-7-10.0.0.1B2379"),
    ] {
        let input = opening(&[frame(COMPLETE_HEADERS, &header_block(url, true))]);
        let expected = opening(&[frame(COMPLETE_HEADERS, &header_block(replacement, true))]);
        check(&input, &expected);
    }
}

#[test]
fn authority_with_a_literal_name_is_replaced() {
    for huffman in [false, true] {
        let request = |value| {
            let block = [
                vec![0],
                string(b":authority", huffman),
                string(value, huffman),
            ];
            opening(&[frame(COMPLETE_HEADERS, &block.concat())])
        };
        check(&request(URL), &request(REPLACEMENT));
    }
}

#[test]
fn padding_priority_and_continuations_are_handled() {
    let flagged = |authority| {
        let block = header_block(authority, true);
        let (first, rest) = block.split_at(30);
        let (second, third) = rest.split_at(5);
        let padded = [&[3], &[0, 0, 0, 0, 9][..], first, b"pad"].concat();
        opening(&[
            frame((1, 0x08 | 0x20), &padded),
            frame((9, 0), second),
            frame((9, 0), b""),
            frame((9, 4), third),
        ])
    };
    check(&flagged(URL), &flagged(REPLACEMENT));
}

#[test]
fn inspection_stops_after_a_valid_authority() {
    let then = frame(COMPLETE_HEADERS, &header_block(URL, true));
    let input = opening(&[frame(COMPLETE_HEADERS, &header_block(VALID, true)), then]);
    assert!(check(&input, &input).is_done());
}

#[test]
fn inspection_continues_after_a_url() {
    let of = |authority| {
        let block = frame(COMPLETE_HEADERS, &header_block(authority, true));
        let data = frame(DATA, &[b'/'; 70_000]);
        let trailers = frame(COMPLETE_HEADERS, &[0x83]);
        opening(&[block.clone(), data.clone(), trailers, block, data])
    };
    let (out, rewriter) = rewrite_all(of(URL).chunks(997));
    assert_eq!(out, of(REPLACEMENT));
    assert!(!rewriter.is_done());
}

#[test]
fn other_protocols_pass_through() {
    for input in [
        &b"GET /version HTTP/1.1\r\nHost: http://x\r\n\r\n"[..],
        b"PRI * HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01",
    ] {
        assert!(check(input, input).is_done());
    }
}

#[test]
fn malformed_frames_pass_through() {
    let url = header_block(URL, true);
    let broken = [
        // Padding longer than the frame, and a header block that something interrupts.
        frame((1, 0x0c), b"\xff"),
        [frame((1, 0), &url), frame(DATA, b"")].concat(),
        // Integers and strings that go beyond the block.
        frame(
            COMPLETE_HEADERS,
            &[0x41, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
        ),
        frame(COMPLETE_HEADERS, &[0x41, 0x85, 0x00]),
        // A Huffman code that no address has, and wrong padding.
        frame(COMPLETE_HEADERS, &[0x41, 0x84, 0xff, 0xff, 0xff, 0xff]),
        frame(COMPLETE_HEADERS, &[0x41, 0x81, 0x00]),
        // Values that cannot be made valid.
        frame(COMPLETE_HEADERS, &header_block(b"a b/", false)),
        frame(COMPLETE_HEADERS, &header_block(b"", false)),
    ];
    for broken in broken {
        let input = opening(&[broken, frame(COMPLETE_HEADERS, &url)]);
        assert!(check(&input, &input).is_done());
    }
}

#[test]
fn oversized_header_block_is_not_buffered() {
    let endless: Vec<_> = std::iter::once(frame((1, 0), &[0; 9_000]))
        .chain((0..9).map(|_| frame((9, 0), &[0; 9_000])))
        .collect();
    let input = opening(&endless);
    let (out, rewriter) = rewrite_all(input.chunks(100));
    assert_eq!(out, input);
    assert!(rewriter.is_done());
    let too_large = opening(&[frame(COMPLETE_HEADERS, &[0; 60_000])]);
    assert!(rewrite_all([&too_large[..100]]).1.is_done());
}

#[test]
fn end_of_input_flushes_the_buffer() {
    let input = opening(&[frame(COMPLETE_HEADERS, &header_block(URL, true))]);
    let (mut out, mut rewriter) = rewrite_all([&input[..input.len() - 1]]);
    assert!(out.len() < input.len() - 1);
    rewriter.finish();
    out.extend_from_slice(rewriter.ready());
    assert_eq!(out, input[..input.len() - 1]);
}

/// A byte of a URL.
fn url_byte() -> impl Strategy<Value = u8> {
    let all =
        b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~:/?#[]@!$&'()*+,;=%";
    (0..all.len()).prop_map(|index| all[index])
}

/// Random bytes that cannot start a literal authority.
fn garbage() -> impl Strategy<Value = Vec<u8>> {
    let byte = any::<u8>().prop_filter("begins an authority", |b| ![0x41, 0x11, 0x01].contains(b));
    prop::collection::vec(byte, 0..40)
}

fn split(bytes: &[u8], cuts: &[usize]) -> Vec<Vec<u8>> {
    let mut rest = bytes;
    let mut chunks = Vec::new();
    for len in cuts.iter().cycle().map(|len| len + 1) {
        if rest.is_empty() {
            break;
        }
        let (chunk, after) = rest.split_at(len.min(rest.len()));
        chunks.push(chunk.to_vec());
        rest = after;
    }
    chunks
}

proptest! {
    #[test]
    fn nothing_but_the_authority_ever_changes(
        authority in prop::collection::vec(url_byte(), 0..60),
        huffman: bool,
        cuts in prop::collection::vec(0_usize..40, 1..5),
    ) {
        let input = opening(&[frame(COMPLETE_HEADERS, &header_block(&authority, huffman)), frame(DATA, b"/")]);
        let (out, _) = rewrite_all(split(&input, &cuts).iter().map(Vec::as_slice));
        let replaced: Vec<u8> = authority
            .iter()
            .map(|byte| match byte {
                b'/' => b'-',
                b':' => b'B',
                b'[' | b']' => b'~',
                other => *other,
            })
            .collect();
        let is_valid = Authority::try_from(&authority[..]).is_ok();
        let expected = if is_valid || Authority::try_from(&replaced[..]).is_err() {
            authority
        } else {
            replaced
        };
        let block = header_block(&expected, huffman);
        prop_assert_eq!(out, opening(&[frame(COMPLETE_HEADERS, &block), frame(DATA, b"/")]));
    }

    #[test]
    fn garbage_passes_through(
        preface: bool,
        frames in prop::collection::vec((0_u8..11, any::<u8>(), garbage()), 0..6),
        tail in garbage(),
        cuts in prop::collection::vec(0_usize..40, 1..5),
    ) {
        let frames: Vec<_> = frames.iter().map(|(kind, flags, bytes)| frame((*kind, *flags), bytes)).collect();
        let input = [if preface { PREFACE } else { b"" }, &frames.concat(), &tail].concat();
        let (mut out, mut rewriter) = rewrite_all(split(&input, &cuts).iter().map(Vec::as_slice));
        rewriter.finish();
        out.extend_from_slice(rewriter.ready());
        prop_assert_eq!(out, input);
    }

    #[test]
    fn huffman_round_trips(bytes in prop::collection::vec(url_byte(), 0..60)) {
        prop_assert_eq!(hpack::huffman_decode(&hpack::huffman_encode(&bytes).unwrap()), Some(bytes));
    }
}

/// What an h2 client sends first, given an authority and a path.
async fn client_opening(authority: &str, path: &str) -> Vec<u8> {
    let (mut far, near) = tokio::io::duplex(64 << 10);
    let (mut client, connection) = h2::client::handshake(near).await.unwrap();
    let driving = tokio::spawn(connection);
    let request = Request::post(format!("http://{authority}{path}")).body(());
    let (response, _) = client.send_request(request.unwrap(), true).unwrap();
    let mut bytes = vec![0; 64 << 10];
    let mut len = 0;
    while !bytes[..len].windows(2).any(|two| two == [1, 5]) {
        len += far.read(&mut bytes[len..]).await.unwrap();
    }
    drop((response, client));
    driving.abort();
    bytes.truncate(len);
    bytes
}

#[tokio::test]
async fn huffman_code_matches_h2() {
    let authority = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~!$&'()*+,;=";
    let path = "/:/@-._~!$&'()*+,;=|azAZ09%20[]";
    let bytes = client_opening(authority, path).await;
    for text in [authority, path] {
        let coded = hpack::huffman_encode(text.as_bytes()).unwrap();
        let found = bytes.windows(coded.len()).any(|some| some == coded);
        assert!(found, "{text} is encoded differently by h2");
    }
    check(&bytes, &bytes);
}

/// Runs an h2 server and returns the authorities of its first `count` requests.
async fn accepted_authorities(stream: Socket<DuplexStream>, count: usize) -> Vec<String> {
    let mut server = h2::server::handshake(stream).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < count {
        let (request, mut respond) = server.accept().await.unwrap().unwrap();
        seen.push(request.uri().authority().unwrap().to_string());
        respond
            .send_response(http::Response::new(()), true)
            .unwrap();
    }
    seen
}

#[tokio::test]
async fn h2_accepts_and_indexes_the_replacement() {
    let (mut far, near) = tokio::io::duplex(64 << 10);
    let serving = tokio::spawn(accepted_authorities(Socket::new(near), 2));
    // clientv3 3.4.23, `endpoint status`, as captured; then a second call from the header table.
    let captured = Bytes::from_static(&[
        0x83, 0x86, 0x45, 0x97, 0x60, 0xa9, 0x24, 0x88, 0x2d, 0x9d, 0xcb, 0x65, 0x71, 0xaf, 0xa0,
        0x66, 0xa9, 0x25, 0xa8, 0x75, 0x10, 0xac, 0x6e, 0x48, 0xd3, 0x6a, 0x3f, 0x41, 0x90, 0x9d,
        0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x32, 0xcb, 0xef, 0xbf,
    ]);
    // Newest first: the authority is 62, the path 63.
    let again = [0x83, 0x86, 0xbf, 0xbe];
    let first = frame((1, 5), &captured);
    let mut second = frame((1, 5), &again);
    second[8] = 3;
    far.write_all(&opening(&[first, second])).await.unwrap();
    let seen = serving.await.unwrap();
    assert_eq!(seen, ["httpB--127.0.0.1B33999"; 2]);
}
