//! Methods with the attribute behave like those of an `async fn`.

use std::{
    fmt::Debug,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use meridian_macros::async_trait;

type Filter = dyn Fn(&str) -> bool + Sync;

#[async_trait]
trait Words: Sync {
    async fn find(&self, filter: &(dyn Fn(&str) -> bool + Sync)) -> Option<&str>;

    async fn hold(&self, _: Arc<()>, (_used, _): (u8, Arc<()>)) {}

    async fn parse(&self, mut text: &str) -> Result<Box<dyn Debug>, String> {
        text = text.trim();
        if text.is_empty() {
            return Ok(Box::new(()));
        }
        Ok(Box::new(text.parse::<u8>().map_err(|_| "no number")?))
    }
}

#[async_trait]
impl Words for Vec<String> {
    async fn find(&self, filter: &(dyn Fn(&str) -> bool + Sync)) -> Option<&str> {
        self.iter().map(String::as_str).find(|word| filter(word))
    }
}

fn finish<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("these methods do not wait"),
    }
}

#[test]
fn methods_borrow_their_arguments_and_convert_their_results() {
    let words: &dyn Words = &vec!["a".to_owned(), "bc".to_owned()];
    let is_long: &Filter = &|word| word.len() > 1;
    assert_eq!(finish(words.find(is_long)), Some("bc"));
    assert_eq!(format!("{:?}", finish(words.parse(" 7"))), "Ok(7)");
    assert_eq!(format!("{:?}", finish(words.parse(""))), "Ok(())");
    assert!(finish(words.parse("a")).is_err());
}

#[test]
fn the_future_owns_unused_arguments_until_it_ends() {
    let words: &dyn Words = &Vec::<String>::new();
    let guard = Arc::new(());
    let future = words.hold(guard.clone(), (0, guard.clone()));
    assert_eq!(Arc::strong_count(&guard), 3);
    finish(future);
    assert_eq!(Arc::strong_count(&guard), 1);
}
