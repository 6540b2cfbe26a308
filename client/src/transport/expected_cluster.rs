//! The cluster that a client talks to: pinned by the caller, or else learned from the first successful response. It never changes.

use crate::error::{AttemptError, Error};
use crate::identity::{Mismatch, ServerId, is_error};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use tonic::codegen::http::HeaderMap;
use understudy_proto::ClusterId;
use understudy_proto::failure::{Applied, Failure};

#[derive(Debug, Default)]
pub(crate) struct ExpectedCluster {
    id: OnceLock<ClusterId>,
    /// The last response from another cluster, unless the expected cluster has responded since.
    mismatch: Mutex<Option<String>>,
}

impl ExpectedCluster {
    pub fn get(&self) -> Option<ClusterId> {
        self.id.get().copied()
    }

    /// Has no effect if the id is already known.
    pub fn set(&self, id: ClusterId) {
        self.id.get_or_init(|| id);
    }

    /// Learns the cluster id from a response, or compares it with the known one. `sent` holds the ids that the request
    /// carried. Fails if the response has to be discarded: the request was sent before the id was known, so a server of
    /// another cluster could not refuse it.
    pub fn on_response(
        &self,
        address: &str,
        sent: ServerId,
        response: &HeaderMap,
    ) -> Result<(), Failure> {
        let actual = ServerId::read(response).unwrap_or_default();
        let Some(cluster) = actual.cluster else {
            return Ok(());
        };
        // An error, such as an unknown namespace or token, may mean that this endpoint is the wrong one.
        if !is_error(response) {
            self.set(cluster);
        }
        if self.get().is_none_or(|expected| expected == cluster) {
            *self.mismatch() = None;
            return Ok(());
        }
        let failure = Mismatch::Cluster.failure(ServerId::any_member(self.get()), actual);
        *self.mismatch() = Some(format!("{address}: {}", failure.message));
        match sent.cluster {
            Some(_) => Ok(()),
            None => Err(Failure {
                applied: Applied::Unknown,
                ..failure
            }),
        }
    }

    /// Adds a recent cluster mismatch to an error. An error describes only the last attempt, and a dead endpoint there
    /// would hide that the other endpoints belong to another cluster.
    pub fn explain(&self, error: Error) -> Error {
        let Some(mismatch) = self.mismatch().clone() else {
            return error;
        };
        let append = |why: String| match why.contains(&mismatch) {
            true => why,
            false => format!("{why}; {mismatch}"),
        };
        match error {
            Error::Unavailable(AttemptError::NotSent(why)) => {
                Error::Unavailable(AttemptError::NotSent(append(why)))
            }
            Error::Unavailable(AttemptError::Lost(why)) => {
                Error::Unavailable(AttemptError::Lost(append(why)))
            }
            other => other,
        }
    }

    fn mismatch(&self) -> MutexGuard<'_, Option<String>> {
        self.mismatch.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::MemberId;

    fn response(cluster: u128, status: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        ServerId::new(ClusterId(cluster), MemberId::Manager(1)).write(&mut headers);
        headers.insert("grpc-status", status.parse().unwrap());
        headers
    }

    #[test]
    fn the_first_success_decides_and_concurrent_responses_of_other_clusters_are_discarded() {
        let expected = ExpectedCluster::default();
        let on = |response| expected.on_response("a:1", ServerId::default(), &response);
        assert_eq!(on(HeaderMap::new()), Ok(()), "an earlier version");
        assert_eq!(on(response(8, "5")), Ok(()));
        assert_eq!(expected.get(), None);
        assert_eq!(on(response(7, "0")), Ok(()));
        assert_eq!(on(response(8, "0")).unwrap_err().applied, Applied::Unknown);
        assert_eq!(expected.get(), Some(ClusterId(7)));
    }
}
