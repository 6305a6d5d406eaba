//! The bucket of the simulation, which a test can make slow or unavailable.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_bucket::{ConditionalStore, Object, ObjectVersion};
use meridian_macros::async_trait;
use parking_lot::Mutex;
use tokio::time::sleep;

#[derive(Clone, Copy)]
pub(super) enum Condition {
    Healthy,
    /// Each request takes this long.
    Slow(Duration),
    /// Each request fails.
    Down,
}

pub(super) struct FakeBucket {
    objects: Arc<dyn ConditionalStore>,
    condition: Mutex<Condition>,
}

impl FakeBucket {
    pub(super) fn new() -> Self {
        Self {
            objects: meridian_bucket::in_memory(),
            condition: Mutex::new(Condition::Healthy),
        }
    }

    pub(super) fn set(&self, condition: Condition) {
        *self.condition.lock() = condition;
    }

    async fn reach(&self) -> Result<&dyn ConditionalStore, String> {
        let condition = *self.condition.lock();
        match condition {
            Condition::Healthy => {}
            Condition::Slow(delay) => sleep(delay).await,
            Condition::Down => return Err("503 Service Unavailable".to_owned()),
        }
        Ok(&*self.objects)
    }
}

#[async_trait]
impl ConditionalStore for FakeBucket {
    async fn get(&self, name: &str) -> Result<Option<Object>, String> {
        self.reach().await?.get(name).await
    }

    async fn put(
        &self,
        name: &str,
        contents: Bytes,
        expected: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        self.reach().await?.put(name, contents, expected).await
    }

    async fn delete(&self, name: &str) -> Result<(), String> {
        self.reach().await?.delete(name).await
    }
}
