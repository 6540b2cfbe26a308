//! etcd's users and roles. They are objects of the shard, so what a caller may do is decided with the state that his request meets.
//!
//! `caller` finds out who asks, and `needs` whether he may. `users`, `roles` and `tokens` keep these; `commands` has the service's calls.
//! Passwords come hashed: hashing takes long on purpose, and a function holds up its thread.

mod caller;
mod commands;
mod needs;
mod roles;
mod tokens;
mod users;

pub use commands::run;
pub use needs::check;
pub use users::is_on;
