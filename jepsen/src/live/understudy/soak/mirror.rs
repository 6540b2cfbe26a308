//! Mirrors the prices during the whole run, and compares the copy with the store at the end.

use super::client::PRICES;
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::{Error, Mirror, Namespace, Object, ObjectWithExpiry};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub struct Prices {
    shop: Namespace,
    mirror: Mirror,
    copy: BTreeMap<Bytes, ObjectWithExpiry>,
    error: Option<Error>,
}

impl Prices {
    pub fn new(shop: Namespace) -> Prices {
        Prices {
            mirror: shop.mirror(PRICES),
            shop,
            copy: BTreeMap::new(),
            error: None,
        }
    }

    /// Applies events until the copy equals `expected`, or forever.
    pub async fn follow(&mut self, expected: Option<&[Object]>) {
        while !expected.is_some_and(|it| self.copy.values().map(|it| &it.object).eq(it)) {
            match self.mirror.next().await {
                Ok(event) => event.apply_to(&mut self.copy),
                Err(error) => {
                    if !matches!(error, Error::Unavailable(_)) {
                        self.error.get_or_insert(error);
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the violation, if there is one.
    pub async fn check(&mut self) -> Result<Option<String>, Error> {
        let stored: Vec<Object> = self
            .shop
            .scan()
            .prefix(PRICES)
            .objects()
            .try_collect()
            .await?;
        let is_equal = timeout(CATCH_UP_TIMEOUT, self.follow(Some(&stored)))
            .await
            .is_ok();
        Ok(match &self.error {
            Some(error) => Some(format!("the mirror failed: {error}")),
            None => (!is_equal).then(|| "the mirror differs from the stored prices".to_string()),
        })
    }
}
