//! Answers made smaller for clients that take gzip, as Consul's Go client does.
//!
//! Invariants: only a body that is long enough is touched, the other headers stay, and what is
//! large is compressed in steps, between which other tasks run.

use std::{convert::Infallible, io::Write};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Response, header};
use http_body_util::{BodyExt, Full};
use meridian_runtime::limits::{self, ResponseKind};

/// Shorter bodies are sent as they are: they go into one segment either way.
const BODY_BYTES_MIN: usize = 1400;

/// Above this a body takes a millisecond and more.
const CHUNK_BYTES: usize = 64 << 10;

/// Memory of a compressor.
const ENCODER_BYTES: usize = 512 << 10;

/// Whether a client takes gzip.
pub(super) fn is_accepted(headers: &HeaderMap) -> bool {
    let all = headers.get_all(header::ACCEPT_ENCODING).iter();
    let mut codings = all
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    let mut any = false;
    let named = codings.find_map(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let wanted = weight
            .trim()
            .strip_prefix("q=")
            .is_none_or(|q| q.parse::<f32>().is_ok_and(|q| q > 0.0));
        match name.trim() {
            name if name.eq_ignore_ascii_case("gzip") => Some(wanted),
            "*" => {
                any = wanted;
                None
            }
            _ => None,
        }
    });
    named.unwrap_or(any)
}

/// The answer with its body compressed, if that is long enough.
pub(super) async fn packed(response: Response<Full<Bytes>>) -> Response<Full<Bytes>> {
    let (mut parts, body) = response.into_parts();
    let body = body.collect().await;
    let body = body
        .unwrap_or_else(|never: Infallible| match never {})
        .to_bytes();
    if body.len() < BODY_BYTES_MIN {
        return Response::from_parts(parts, Full::new(body));
    }
    match compressed(&body).await {
        Some(small) if small.len() < body.len() => {
            parts
                .headers
                .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            Response::from_parts(parts, Full::new(small))
        }
        Some(_) | None => Response::from_parts(parts, Full::new(body)),
    }
}

async fn compressed(body: &[u8]) -> Option<Bytes> {
    if body.len() > CHUNK_BYTES {
        limits::reserve_response(2 * body.len() + ENCODER_BYTES, ResponseKind::Other).ok()?;
    }
    let buffer = Vec::with_capacity(body.len() / 4);
    let mut encoder = GzEncoder::new(buffer, Compression::fast());
    for (step, chunk) in body.chunks(CHUNK_BYTES).enumerate() {
        if step > 0 {
            tokio::task::yield_now().await;
        }
        encoder.write_all(chunk).ok()?;
    }
    encoder.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn accepted(values: &[&'static str]) -> bool {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(header::ACCEPT_ENCODING, HeaderValue::from_static(value));
        }
        is_accepted(&headers)
    }

    #[test]
    fn accept_encoding_is_parsed() {
        assert!(accepted(&["gzip"]) && accepted(&["deflate, GZIP;q=0.5"]) && accepted(&["br", "gzip"]));
        assert!(accepted(&["*"]) && !accepted(&["*, gzip;q=0"]));
        assert!(!accepted(&[]) && !accepted(&["identity"]) && !accepted(&["gzip;q=0"]));
    }

    #[tokio::test]
    async fn long_answers_come_back_as_they_were_and_short_ones_are_left() {
        for (bytes, packs) in [(BODY_BYTES_MIN - 1, false), (BODY_BYTES_MIN, true), (CHUNK_BYTES + 1, true)] {
            let text = "0123456789".repeat(bytes / 10 + 1)[..bytes].to_owned();
            let answer = Response::new(Full::new(Bytes::from(text.clone())));
            let answer = packed(answer).await;
            let encoding = answer.headers().get(header::CONTENT_ENCODING).cloned();
            let body = answer.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(encoding.is_some(), packs, "{bytes} bytes");
            let mut shown = String::new();
            if packs {
                assert!(body.len() < bytes / 4);
                let mut reader = flate2::read::GzDecoder::new(&*body);
                reader.read_to_string(&mut shown).unwrap();
            } else {
                shown = String::from_utf8(body.to_vec()).unwrap();
            }
            assert!(shown == text, "{bytes} bytes");
        }
    }

    #[tokio::test]
    async fn what_does_not_shrink_goes_as_it_is() {
        let noise: Vec<u8> = (0..BODY_BYTES_MIN * 2).map(|_| fastrand::u8(..)).collect();
        let answer = packed(Response::new(Full::new(Bytes::from(noise.clone())))).await;
        assert!(answer.headers().get(header::CONTENT_ENCODING).is_none());
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, noise);
    }
}
