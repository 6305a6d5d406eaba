//! Who blocks is told of what comes and of what goes, once; which reads have a bound of their own.

use super::{Blocked, is_discovery};

#[test]
fn no_bound_on_its_age_keeps_a_prepared_query_from_being_executed() {
    assert!(is_discovery("/v1/health/service/web"));
    assert!(is_discovery("/v1/catalog/nodes"));
    assert!(!is_discovery("/v1/query/web/execute"));
}

fn blocked(known: u64) -> Blocked {
    Blocked {
        known,
        missing: false,
        previous: None,
    }
}

#[test]
fn what_is_deleted_is_news() {
    let mut one = blocked(7);
    assert!(!one.is_news(7, true));
    assert!(one.is_news(9, false));
}

#[test]
fn what_stays_missing_is_no_news_until_it_comes() {
    let mut one = blocked(7);
    assert!(!one.is_news(7, false));
    assert!(!one.is_news(9, false), "others moved the index");
    assert!(one.is_news(10, true));
}

#[test]
fn what_has_gone_since_the_client_looked_is_told_at_once() {
    assert!(blocked(7).is_news(9, false));
}

#[test]
fn a_change_wakes_a_client_whose_index_is_ahead_of_the_home() {
    let mut one = blocked(20);
    assert!(!one.is_news(7, true));
    assert!(one.is_news(8, true));
}
