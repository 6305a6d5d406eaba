//! Go's durations there and back.

use proptest::prelude::*;

use super::*;

#[test]
fn durations_match_go() {
    for (text, nanos) in [
        ("10s", 10_000_000_000),
        ("1m30s", 90_000_000_000),
        ("1h0m0s", 3_600_000_000_000),
        ("1.5s", 1_500_000_000),
        ("250ms", 250_000_000),
        ("1.5µs", 1_500),
        ("-2m0s", -120_000_000_000),
        ("0s", 0),
    ] {
        assert_eq!(parse(text), Ok(nanos), "{text}");
        assert_eq!(format(nanos), text);
    }
    assert_eq!(
        parse("10"),
        Err("time: missing unit in duration \"10\"".into())
    );
    assert_eq!(
        parse("1x"),
        Err("time: unknown unit \"x\" in duration \"1x\"".into())
    );
    assert_eq!(parse(""), Err("time: invalid duration \"\"".into()));
}

proptest! {
    #[test]
    fn durations_round_trip(nanos in -1_000_000_000_000_000i64..1_000_000_000_000_000) {
        let read = parse(&format(nanos));
        // Fractions of seconds go through floating point.
        prop_assert!(read.is_ok_and(|read| (read - nanos).abs() <= 1));
    }

    #[test]
    fn random_text_never_panics(text in ".{0,24}") {
        let _ = parse(&text);
    }
}
