//! etcd's users and roles. They are objects of the shard, so permissions are checked against the same state that the
//! request runs on.
//!
//! `caller` identifies the user, and `needs` checks its permissions. `users`, `roles` and `tokens` store these records,
//! and `commands` implements the `Auth` service. Passwords arrive already hashed, because hashing is slow on purpose
//! and this code runs on the shard's data thread, which it would block.

mod caller;
mod commands;
mod needs;
mod roles;
mod tokens;
mod users;

pub use commands::run;
pub use needs::check;
pub use users::is_on;
