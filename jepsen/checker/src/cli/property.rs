//! Names the property that a model checks, so that a pass is not mistaken for a stronger guarantee.

use super::ModelName;
use crate::elle::Consistency;

impl ModelName {
    pub fn property(self, consistency: Consistency) -> &'static str {
        use ModelName::*;
        match self {
            Register | CasRegister | CasRegisterKv | Kv | MultiRegister | Mutex | Set | Counter
            | Queue => "linearizability",
            Transactions => Consistency::StrictSerializable.property(),
            ListAppend => consistency.property(),
            SetFull => "no lost or unexpected elements",
            CounterBounds => "reads within the counter's bounds",
            Bank => "a constant total and no negative balance",
            UniqueIds => "uniqueness of ids",
            Sessions => "session guarantees",
            ExactlyOnce => "exactly-once execution",
            Convergence => "convergence of replicas",
            Rollout => "rollout in log order and with consent",
            LeasedLocks => "mutual exclusion during leases",
            Watches => "delivery of each change once and in order",
        }
    }
}
