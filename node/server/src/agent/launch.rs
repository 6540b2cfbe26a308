//! The launch id, which identifies one start of a process. The agent reports an exit by this id.

use serde::{Deserialize, Serialize};

/// A launch id: 32 random hexadecimal digits, generated for each start of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Launch(pub String);

impl Launch {
    pub fn random() -> Launch {
        Launch(format!("{:032x}", rand::random::<u128>()))
    }
}
