//! Verifies that a connection leads to the intended cluster and member. Clients and servers share this code.
//!
//! An address does not identify a process: IP addresses are reused, and DNS records lag. So
//!
//! 1. every request names the cluster and the member that it is for, as far as the caller knows them ([`ServerId`]);
//! 2. the server refuses a request for another cluster or member before any service sees it ([`Mismatch`]);
//! 3. every response names the server that sent it;
//! 4. the caller closes a connection that leads to the wrong server, so that the next request resolves the name again ([`Channel`]).
//!
//! The ids travel as HTTP headers, which earlier versions neither send nor read. An id that the caller does not send is not checked.

mod channel;
mod log;
mod mismatch;
mod server_id;

pub use channel::{Channel, is_error};
pub use mismatch::{MISMATCH_HEADER, Mismatch};
pub use server_id::{CLUSTER_HEADER, MEMBER_HEADER, MemberId, ServerId};
