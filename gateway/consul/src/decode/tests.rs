//! What Go's decoder does with odd documents.

use proptest::prelude::*;
use serde::Deserialize;

use super::*;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Sample {
    name: String,
    tags: Option<Vec<String>>,
    port: i64,
    enable_tag_override: bool,
    wait: Nanos,
}

fn strict(text: &str) -> Result<Sample, String> {
    from_slice(text.as_bytes(), Unknown::Refused, Names::AnyCase).map_err(|e| e.to_string())
}

#[test]
fn names_match_without_case_and_null_is_nothing() {
    let sample = strict(r#"{"NAME":"a","tags":null,"Port":3,"wait":"1m30s"}"#);
    let wanted = Sample {
        name: "a".into(),
        port: 3,
        wait: Nanos(90_000_000_000),
        ..Sample::default()
    };
    assert_eq!(sample, Ok(wanted));
}

#[test]
fn an_unknown_field_is_refused_in_gos_words() {
    assert_eq!(
        strict(r#"{"Nmae":"a"}"#),
        Err(r#"json: unknown field "Nmae""#.into())
    );
    let lenient: Result<Sample, _> = from_slice(
        br#"{"Nmae":"a","enable_tag_override":true}"#,
        Unknown::Ignored,
        Names::AnyStyle,
    );
    assert!(lenient.is_ok_and(|sample| sample.enable_tag_override));
}

#[test]
fn a_wrong_type_tells_the_field() {
    let told = strict(r#"{"Name":3}"#);
    assert_eq!(
        told,
        Err("json: cannot unmarshal number into Go struct field Sample.Name of type string".into())
    );
    assert_eq!(strict("  "), Err("EOF".into()));
}

proptest! {
    #[test]
    fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
        let _ = from_slice::<Sample>(&bytes, Unknown::Refused, Names::AnyCase);
    }

    #[test]
    fn any_mutation_of_a_document_is_read_or_refused(at in 0usize..60, byte: u8) {
        let mut bytes = br#"{"Name":"a","Tags":["b"],"Port":3,"Wait":"10s","EnableTagOverride":true}"#.to_vec();
        bytes[at] = byte;
        let _ = from_slice::<Sample>(&bytes, Unknown::Refused, Names::AnyStyle);
    }
}
