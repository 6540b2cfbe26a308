//! The JSON fields of an object's expiry. They come from the gRPC message, because the client's `Object` has no expiry.

use serde_json::{Value, json};
use understudy_client::v1;

/// The expiry fields of one object. Both are `None` if the object does not expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    pub expires_at_ms: Option<u64>,
    pub ttl_ms: Option<u64>,
}

impl Expiry {
    pub fn of(object: &v1::Object) -> Expiry {
        Expiry {
            expires_at_ms: object.expires_at_ms,
            ttl_ms: object.ttl_ms,
        }
    }

    /// Adds the fields that are set to the JSON of the object.
    pub fn add_to(self, document: &mut Value) {
        if let Some(at_ms) = self.expires_at_ms {
            document["expires_at_ms"] = json!(at_ms);
        }
        if let Some(ttl_ms) = self.ttl_ms {
            document["ttl_ms"] = json!(ttl_ms);
        }
    }
}
